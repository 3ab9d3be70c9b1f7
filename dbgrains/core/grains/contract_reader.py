"""ContractReader: derives a contract from the annotations of a grain class.

It runs when the class is defined, and reports mistakes with file and line. If an annotation is a forward reference, the
class is read again when its contract is first needed.
"""

import builtins
import inspect
import re
import sys
import typing
from collections import abc
from collections.abc import (
    AsyncGenerator,
    AsyncIterable,
    AsyncIterator,
    Callable,
    Iterable,
    Iterator,
    Mapping,
)
from functools import cache, cached_property, partial, partialmethod
from typing import Any, Final, NamedTuple

from dbgrains.core.grains.class_errors import reject, source_of, warn
from dbgrains.core.grains.codec import Parameter, TypedArguments, TypedValue, bare_classes, may_be_shared, shape_of
from dbgrains.core.grains.contract import GrainContract, WorkflowDeclaration
from dbgrains.core.grains.hooks import HOOKS
from dbgrains.core.grains.ignored_decorators import is_abstract
from dbgrains.core.grains.method import GrainMethod
from dbgrains.core.grains.reentrancy import turn_mode
from dbgrains.core.grains.type_variables import OpenTypeError, filled, type_variables
from dbgrains.errors import ConfigError
from dbgrains.errors.failure_text import summary_of
from dbgrains.model.contract import (
    MethodShape,
    ParameterShape,
)
from dbgrains.serialization import annotations as typed
from dbgrains.util.introspection import annotations_of, class_scope, signature, type_hints

_STREAMS: Final = (AsyncIterator, AsyncIterable, AsyncGenerator, abc.AsyncIterator)

_MAY_BE_REPLACED: Final = ("forget", "outbox", "reminders", "timers")
"""Names of `Grain` that a subclass may redefine: they are common words, and dbgrains does not rely on them."""

FORWARDED: Final = "__dbgrains_forwarded__"
"""The class attribute that names the methods which a transactional class has only wrapped, and not defined."""

_WORD: Final = re.compile(r"(?<=[a-z0-9])(?=[A-Z])|(?<=[A-Z])(?=[A-Z][a-z])")


def snake_case(name: str) -> str:
    """`ShoppingCart` -> `shopping_cart`, `HTTPServer` -> `http_server`."""
    return _WORD.sub("_", name).lower()


class _Declaration(NamedTuple):
    """All that a method's codecs and options depend on."""

    function: Callable[..., object]
    hints: Mapping[str, Any]
    marks: frozenset[str]


class _CompiledMethod(NamedTuple):
    """The costly parts of a method. They do not depend on its kind, so the classes that inherit it share them."""

    declaration: _Declaration
    arguments: TypedArguments
    result: TypedValue | None
    new_method: Callable[..., GrainMethod]


class ContractReader:
    """Derives the contract of a grain class from its annotations."""

    def __init__(
        self,
        cls: type,
        bases: tuple[type, ...],
        kind: str,
        names: Mapping[str, object],
        parents: Iterable[ContractReader],
    ) -> None:
        """`bases` are the classes that every grain inherits. `names` is the scope in which the class is defined.

        `parents` are the readers of its other base classes.
        """
        self._compiled: dict[str, _CompiledMethod] = {}
        self._hints: dict[Callable[..., object], dict[str, Any]] = {}
        """The evaluated annotations of each function. A subclass reuses those of the methods that it inherits."""
        for parent in parents:
            self._compiled = parent._compiled | self._compiled
            if all(name.startswith("_") for name in class_scope(vars(cls))):  # an attribute may redefine a type
                self._hints |= parent._hints
        self._cls = cls
        self._kind = kind
        at_top = names is vars(sys.modules.get(cls.__module__, inspect))
        self._names: dict[str, object] | None = None if at_top else dict(names)
        """The local scope of a class that is not at module level, in which its annotations are resolved."""
        self._contract: GrainContract | None = None
        self._variables = type_variables(cls)
        _check_shadows(cls, bases)
        self._functions = dict(_methods_of(cls, bases))
        self._declarations = dict(_workflows_of(cls))
        self._workflows = {name: declared._function for name, declared in self._declarations.items()}
        checked = {name: method.declaration.function for name, method in self._compiled.items()}
        for name, function in (self._functions | self._workflows).items():
            if checked.get(name) is not function:
                _check_signature(cls, name, function)
        for name, function in self._functions.items():
            _warn_if_override_is_hidden(cls, name, function)
        try:
            self._contract = self._read()
        except NameError, OpenTypeError:
            pass  # a forward reference, or a type variable that a subclass binds
        else:
            self._names = None

    @property
    def contract(self) -> GrainContract:
        if self._contract is None:
            try:
                self._contract = self._read()
            except NameError as error:
                raise ConfigError(
                    f"{source_of(self._cls)}: an annotation of {self._cls.__qualname__} names {error.name!r}, which "
                    "does not exist; import it, or define it at the top level of the module"
                ) from error
            except OpenTypeError as error:
                raise ConfigError(
                    f"{source_of(self._cls)}: in {self._cls.__qualname__} the type variable {error} has no type; "
                    f"use a subclass that sets it, as in `class Mine({self._cls.__qualname__}[int])`"
                ) from None
        return self._contract

    def _read(self) -> GrainContract:
        methods = [self._method(name, function) for name, function in self._functions.items()]
        workflows = [self._method(name, function) for name, function in self._workflows.items()]
        owner = f"{self._cls.__module__}.{self._cls.__qualname__}"
        is_interface = any(is_abstract(getattr(self._cls, name)) for name in self._functions | self._workflows)
        return GrainContract(
            self._kind,
            methods,
            owner=owner,
            workflows=workflows,
            declarations=self._declarations,
            is_interface=is_interface,
        )

    def _method(self, name: str, function: Callable[..., object]) -> GrainMethod:
        cls = self._cls
        try:
            if function not in self._hints:
                names = (self._names or {}) | class_scope(vars(cls))
                self._hints[function] = type_hints(inspect.unwrap(function), names)
        except NameError:
            raise
        except Exception as error:  # noqa: BLE001 - evaluating an annotation can raise anything
            reject(cls, name, function, f"its annotations cannot be read: {summary_of(error)}")
        variables = self._variables[defining_class(cls, name)]
        hints = {of: filled(_type_meant(cls, hint), variables) for of, hint in self._hints[function].items()}
        hints = {of: typed.filled(hint, {typing.Self: cls}) for of, hint in hints.items()}
        declaration = _Declaration(function, hints, getattr(function, "__dbgrains__", frozenset()))
        full_name = f"{self._kind}.{name}"
        compiled = self._compiled.get(name)
        if compiled is None or compiled.declaration != declaration:
            compiled = self._compiled[name] = self._compile(name, full_name, declaration)
            arguments, result = compiled.arguments, compiled.result
        else:
            arguments = compiled.arguments.for_method(full_name)
            result = None if compiled.result is None else compiled.result.for_method(full_name)
        return compiled.new_method(
            self._kind, name, name, arguments=arguments, result=result, is_internal=_is_internal(cls, name)
        )

    def _compile(self, name: str, full_name: str, declaration: _Declaration) -> _CompiledMethod:
        cls = self._cls
        function, hints, marks = declaration
        plain = inspect.unwrap(function)
        declared = list(signature(plain).parameters.values())[1:]
        parameters = [
            Parameter(p.name, hints[p.name], default=p.default, keyword_only=p.kind is p.KEYWORD_ONLY) for p in declared
        ]
        for parameter in parameters:
            try:
                parameter.check()
            except TypeError as error:
                reject(cls, name, function, f"parameter {parameter.name!r}: {error}")
        is_stream = inspect.isasyncgenfunction(plain)
        response_type = self._response_type(name, function, hints["return"], is_stream=is_stream)
        returns_nothing = response_type is type(None)
        if "oneway" in marks and (is_stream or not returns_nothing):
            reject(cls, name, function, "a @oneway method returns nothing: annotate it `-> None`")
        if "idempotent" in marks and is_stream:
            reject(cls, name, function, "a stream is never retried: remove @idempotent")
        if "cancellable" in marks and (is_stream or "oneway" in marks):
            why = "a stream is cancelled with its reader" if is_stream else "no caller waits for a @oneway method"
            reject(cls, name, function, f"{why}: remove @cancellable")
        if {"readonly", "reentrant"} <= marks:
            reject(cls, name, function, "it is @readonly and @reentrant; @reentrant allows more, so remove @readonly")
        try:
            result = None if returns_nothing and not is_stream else TypedValue(full_name, response_type)
        except TypeError as error:
            reject(cls, name, function, f"the result: {error}")
        arguments = TypedArguments(full_name, parameters)

        @cache
        def shape() -> MethodShape:
            shapes = tuple(ParameterShape(p.name, shape_of(p.annotation), p.required) for p in parameters)
            return MethodShape(name, shapes, shape_of(response_type), "oneway" in marks, is_stream)

        new_method = partial(
            GrainMethod,
            shape=shape,
            mode=turn_mode(reentrant="reentrant" in marks, readonly="readonly" in marks),
            oneway="oneway" in marks,
            is_stream=is_stream,
            repeatable=not is_stream and not marks.isdisjoint(("idempotent", "readonly")),
            shared_counts=arguments.shared_counts(),
            bare_results=bare_classes(response_type),
            may_be_shared=may_be_shared(response_type),
        )
        return _CompiledMethod(declaration, arguments, result, new_method)

    def _response_type(self, name: str, function: Callable[..., object], hint: object, *, is_stream: bool) -> object:
        """The method's result type, or the item type of its stream."""
        if not is_stream:
            if typing.get_origin(hint) in _STREAMS:
                reject(self._cls, name, function, "it returns a stream, so it must be an async generator: use `yield`")
            return hint
        if typing.get_origin(hint) not in _STREAMS or not typing.get_args(hint):
            reject(self._cls, name, function, "it is an async generator: annotate it `-> AsyncIterator[...]`")
        return typing.get_args(hint)[0]


def defining_class(cls: type, name: str, *, after: type | None = None) -> type:
    """The first class that defines `name` in the method resolution order of `cls`, optionally `after` one of them."""
    owners = cls.__mro__ if after is None else cls.__mro__[cls.__mro__.index(after) + 1 :]
    return next(owner for owner in owners if name in vars(owner) and name not in vars(owner).get(FORWARDED, ()))


def _methods_of(cls: type, bases: tuple[type, ...]) -> Iterator[tuple[str, Callable[..., object]]]:
    """The public methods as `cls` resolves them, those of base classes first."""
    seen: set[str] = set()
    for owner in reversed(cls.__mro__):
        if owner in bases or owner is object or owner.__module__ in ("abc", "typing"):
            continue
        is_grain = issubclass(owner, bases[-1])
        for name, defined in vars(owner).items():
            if name.startswith("_") or name in HOOKS or name in seen:
                continue
            if not inspect.isfunction(defined):
                if is_grain and _is_code(defined):
                    reject(
                        cls, name, defined, "only `async def` methods can be called; start its name with an underscore"
                    )
                continue
            function = getattr(cls, name)
            if isinstance(function, WorkflowDeclaration):
                continue
            plain = inspect.unwrap(function) if callable(function) else function
            if inspect.iscoroutinefunction(plain) or inspect.isasyncgenfunction(plain):
                seen.add(name)
                yield name, function
            elif is_grain:
                reject(
                    cls, name, defined, "it is not async. Write `async def`, or start its name with an underscore"
                )  # fmt: skip


def _is_internal(cls: type, name: str) -> bool:
    """True if `cls` or any base class decorates this method with `@internal`, so that no override exposes it."""
    return any(_has_internal_decorator(getattr(owner, name, None)) for owner in cls.__mro__)


def _has_internal_decorator(function: object) -> bool:
    return "internal" in getattr(function, "__dbgrains__", ())


def _warn_if_override_is_hidden(cls: type, name: str, function: Callable[..., object]) -> None:
    """Warn about an internal method that lacks the decorator, but not again for each subclass that inherits it."""
    if _has_internal_decorator(function) or not _is_internal(cls, name):
        return
    if not any(getattr(base, name, None) is function and _is_internal(base, name) for base in cls.__bases__):
        why = "it overrides an @internal method, so it is internal too. Add @internal, or expose it under another name"
        warn(cls, name, function, why)


def _workflows_of(cls: type) -> Iterator[tuple[str, WorkflowDeclaration]]:
    # Base classes come first, so that an override replaces the attribute that it overrides.
    attributes = {name: member for owner in reversed(cls.__mro__) for name, member in vars(owner).items()}
    for name, defined in attributes.items():
        if isinstance(defined, WorkflowDeclaration):
            yield name, defined


def _type_meant(cls: type, hint: object) -> object:
    """The built-in type that an evaluated annotation meant, if a method of the same name shadowed it."""
    name = getattr(hint, "__name__", "")
    is_method = inspect.isfunction(hint) and vars(cls).get(name) is hint
    return getattr(builtins, name, hint) if is_method else hint


def _is_code(defined: object) -> bool:
    """True if an attribute is a property, class method or other descriptor, which a reference cannot call."""
    return isinstance(defined, property | cached_property | classmethod | staticmethod | partialmethod) or (
        callable(defined) and hasattr(type(defined), "__get__")
    )


def _check_shadows(cls: type, bases: tuple[type, ...]) -> None:
    own = {name for base in bases for name in (*vars(base), *annotations_of(base)) if name[0] != "_"}
    for name, defined in vars(cls).items():
        if name in own and name not in HOOKS and name not in _MAY_BE_REPLACED:
            reject(cls, name, defined, "Grain already has an attribute of that name; rename it")


def _check_signature(cls: type, name: str, function: Callable[..., object]) -> None:
    declared = signature(inspect.unwrap(function))
    parameters = list(declared.parameters.values())
    if not parameters:
        reject(cls, name, function, "it has no `self`")
    for parameter in parameters[1:]:
        if parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            reject(cls, name, function, f"{parameter} cannot be sent; name each argument, or take a list or dict")
        if parameter.annotation is parameter.empty:
            reject(
                cls, name, function, f"parameter {parameter.name!r} has no annotation; write `{parameter.name}: str`"
            )  # fmt: skip
    if declared.return_annotation is inspect.Signature.empty:
        reject(cls, name, function, "its result has no annotation; write `-> None` if there is none")
