"""Render the Python module for a .proto with services.

For each service, `render` emits a constant per method, the base class that users implement, the actor that hosts it,
the client and a client factory. `tests/typing` has examples of the output.

`<method>_reenter(request, respond, on_error)` is a separate method, because Python has no overloading and type checkers
should see both forms.
"""

import keyword
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

from dbgrains.codegen.model import File, MessageType, ProtoMethod, ProtoService
from dbgrains.codegen.names import absolute, alias, grain_file, relative, snake_case

WIDTH: Final = 120

SIGNATURE: Final = "Written by protoc-gen-dbgrains."


@dataclass(frozen=True)
class Imports:
    """The import style that generated modules use for message modules."""

    relative: bool = False
    """Use relative imports, which requires the output to be a package."""
    package: str = ""
    """The package prefix for absolute imports."""

    def place(self, module: str, importer: str) -> tuple[str, str]:
        """Return PACKAGE and NAME for a `from PACKAGE import NAME` of `module` in `importer`."""
        return relative(module, importer) if self.relative else absolute(module, self.package)


def render(file: File, imports: Imports) -> str:
    types = {type for service in file.services for method in service.methods for type in _types(method)}
    body = "\n\n\n".join(_service(service) for service in file.services)
    return "\n".join([*_head(file, types, imports), "", "", body, ""])


def _head(file: File, types: set[MessageType], imports: Imports) -> Iterator[str]:
    """The lines of the generated module's docstring, and of the imports that it uses."""
    methods = [method for service in file.services for method in service.methods]
    abc = ["AsyncIterator"] if any(method.stream for method in methods) else []
    abc += ["Callable"] if any(not method.stream for method in methods) else []
    typing = ["Any"] if any(_has_keyword(type) for type in types) else []
    typing += ["ClassVar"] if any(map(_options, file.services)) else []
    yield f'"""The grains of {file.name}: {", ".join(service.name for service in file.services)}.'
    yield ""
    yield f"{SIGNATURE} Do not edit: change the .proto, and generate again."
    yield '"""'
    yield ""
    yield "from __future__ import annotations"
    yield ""
    yield "from abc import abstractmethod"
    if abc:
        yield f"from collections.abc import {', '.join(abc)}"
    yield f"from typing import {', '.join([*typing, 'Final'])}"
    yield ""
    modules = sorted({type.module for type in types})
    yield "from dbgrains.api import generated as _grains"
    importer = grain_file(file.name).removesuffix(".py").replace("/", ".")
    for module in (module for module in modules if _is_well_known(module)):
        package, name = absolute(module, "")
        yield f"from {package} import {name} as {alias(module)}"
    user_modules = [module for module in modules if not _is_well_known(module)]
    if user_modules:
        yield ""
    for module in user_modules:
        package, name = imports.place(module, importer)
        yield f"from {package} import {name} as {alias(module)}" if package else f"import {name} as {alias(module)}"


def _service(service: ProtoService) -> str:
    return "\n".join(
        [
            *(line for method in service.methods for line in _constant(service, method)),
            "",
            "",
            *_base(service),
            "",
            "",
            *_actor(service),
            "",
            "",
            *_client(service),
            "",
            "",
            *_getter(service),
        ]
    )


def _constant(service: ProtoService, method: ProtoMethod) -> Iterator[str]:
    yield f"{_constant_name(service, method)}: Final = _grains.rpc("
    yield f"    {_string_literal(service.kind)},"
    yield f"    {_string_literal(method.name)},"
    yield f"    {_string_literal(method.attribute)},"
    yield f"    {_class(method.request)},"
    yield f"    {_class(method.response)},"
    for flag in ("stream", "oneway", "readonly", "reentrant", "idempotent", "internal"):
        if getattr(method, flag):
            yield f"    {flag}=True,"
    if method.timeout_ms is not None:
        yield f"    timeout_s={method.timeout_ms / 1000!r},"
    yield ")"


def _base(service: ProtoService) -> Iterator[str]:
    """The lines of the abstract class that the application implements."""
    yield f"class {service.name}Base(_grains.ServiceBase):"
    yield from _docstring(service.comment or f"Implement this class, and host it with {service.name}Actor.", 1)
    for method in service.methods:
        request = [] if method.request is None else [f"request: {_annotation(method.request)}"]
        yield ""
        yield "    @abstractmethod"
        function = f"{'' if method.stream else 'async '}def {method.attribute}"
        yield from _signature(function, ["self", *request], _returned(method))
        yield from _docstring(method.comment or f"rpc {method.name}", 2)
        if method.stream:
            continue
        response_type = "" if method.response is None else _annotation(method.response)
        yield ""
        yield "    @_grains.not_overridden"
        yield f"    def {method.attribute}_reenter("
        for parameter in ["self", *request, f"respond: Callable[[{response_type}], None]", "on_error: _grains.OnError"]:
            yield f"        {parameter},"
        yield "    ) -> None:"
        yield from _docstring(
            f"Override this to answer `{method.attribute}` later: call `respond` or `on_error`, once.", 2
        )
        yield "        raise NotImplementedError"


def _actor(service: ProtoService) -> Iterator[str]:
    yield f"class {service.name}Actor(_grains.ServiceActor):"
    yield from _docstring(f"Hosts {service.name} grains: `{service.name}Actor.kind(...)` is for `kinds=`.", 1)
    yield ""
    yield f"    KIND = {_string_literal(service.kind)}"
    yield f"    BASE = {service.name}Base"
    yield "    CONTRACT = _grains.contract("
    yield "        KIND,"
    yield f"        {_string_literal(service.name)},"
    for method in service.methods:
        yield f"        {_constant_name(service, method)},"
    yield "    )"
    if options := _options(service):
        items = ", ".join(f"{_string_literal(name)}: {value}" for name, value in options.items())
        yield f"    OPTIONS: ClassVar[dict[str, object]] = {{{items}}}"


def _client(service: ProtoService) -> Iterator[str]:
    """The lines of the typed reference class, with one method per rpc."""
    yield f"class {service.name}Client(_grains.ServiceClient):"
    yield from _docstring(f"Calls one {service.name} grain; made by `{service.getter}`.", 1)
    yield ""
    yield "    __slots__ = ()"
    yield f"    CONTRACT = {service.name}Actor.CONTRACT"
    for method in service.methods:
        constant = _constant_name(service, method)
        request = [] if method.request is None else [f"request: {_annotation(method.request)}"]
        args = "()" if method.request is None else "(request,)"
        returned = _returned(method) if method.stream else f"_grains.Call[{_returned(method)}]"
        yield ""
        yield from _signature(
            f"def {method.attribute}", ["self", *request, "*", "timeout: _grains.Timeout = None"], returned
        )
        yield from _docstring(method.comment or f"rpc {method.name}", 2)
        yield f"        return self.{'_stream' if method.stream else '_call'}({constant}, {args}, timeout)"


def _signature(function: str, parameters: list[str], returned: str) -> Iterator[str]:
    """Render a method's `def` line, with one parameter per line if it is too long."""
    start = f"    {function}("
    end = f") -> {returned}:"
    line = f"{start}{', '.join(parameters)}{end}"
    if len(line) <= WIDTH:
        yield line
        return
    yield start
    for parameter in parameters:
        yield f"        {parameter},"
    yield f"    {end}"


def _getter(service: ProtoService) -> Iterator[str]:
    yield f"def {service.getter}("
    yield "    caller: _grains.Caller,"
    yield "    identity: _grains.Identity,"
    yield "    *,"
    yield "    timeout: _grains.Timeout = None,"
    yield "    idempotency_key: str | None = None,"
    yield f") -> {service.name}Client:"
    yield from _docstring(f"The {service.name} grain `identity`, called through a cluster or a context.", 1)
    yield f"    return {service.name}Client(caller, identity, timeout=timeout, idempotency_key=idempotency_key)"


def _options(service: ProtoService) -> dict[str, object]:
    options: dict[str, object] = {}
    if service.idle_timeout_ms is not None:
        options["idle_timeout_s"] = service.idle_timeout_ms / 1000
    if service.call_chain_reentrancy:
        options["call_chain_reentrancy"] = True
    return options


def _types(method: ProtoMethod) -> Iterator[MessageType]:
    for type in (method.request, method.response):
        if type is not None:
            yield type


def _constant_name(service: ProtoService, method: ProtoMethod) -> str:
    return f"_{snake_case(service.name)}__{method.attribute}".upper()


def _returned(method: ProtoMethod) -> str:
    returned = "None" if method.response is None else _annotation(method.response)
    return f"AsyncIterator[{returned}]" if method.stream else returned


def _is_well_known(module: str) -> bool:
    """True if the module comes with protobuf."""
    return module.startswith("google.protobuf.")


def _has_keyword(type: MessageType) -> bool:
    """True if the message's name, or that of an enclosing message, is a Python keyword."""
    return any(keyword.iskeyword(name) for name in type.path)


def _annotation(type: MessageType) -> str:
    return "Any" if _has_keyword(type) else f"{alias(type.module)}.{'.'.join(type.path)}"


def _class(type: MessageType | None) -> str:
    if type is None:
        return "None"
    found = alias(type.module)
    for name in type.path:
        found = f"getattr({found}, {_string_literal(name)})" if keyword.iskeyword(name) else f"{found}.{name}"
    return found


def _string_literal(value: str) -> str:
    """Render a double-quoted string literal."""
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'


def _docstring(text: str, depth: int) -> Iterator[str]:
    """Render arbitrary text as a docstring, with escaping and line wrapping."""
    indent = "    " * depth
    safe = text.replace("\\", "\\\\").replace('"""', '\\"\\"\\"')
    lines = [part for line in safe.splitlines() for part in (textwrap.wrap(line, WIDTH - len(indent)) or [""])]
    if len(lines) == 1:
        space = " " if lines[0].endswith('"') else ""
        yield f'{indent}"""{lines[0]}{space}"""'
        return
    yield f'{indent}"""{lines[0]}'
    for line in lines[1:]:
        yield f"{indent}{line}".rstrip()
    yield f'{indent}"""'
