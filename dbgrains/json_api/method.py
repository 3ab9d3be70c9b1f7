"""JsonMethod: a method of a grain that is called with JSON and answers with JSON.

For callers that don't have the class: web clients and people at a prompt. The arguments are an object with their names,
checked before anything is sent; an error names the place of the wrong value. Results are what a web service shows:
pydantic models in their outside form, secrets as stars.

`TypedJson` is for the methods of grain classes, `ProtoJson` for those of a .proto. `json_method` chooses.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dbgrains.errors import Outcome, SerializationError
from dbgrains.grains.codec import Parameter, TypedArguments, TypedValue
from dbgrains.grains.method import CallMessage, GrainMethod
from dbgrains.grains.protobuf import request_class
from dbgrains.serialization.nodes import MismatchError, Node
from dbgrains.serialization.references import in_name_of
from dbgrains.serialization.tree import node_of
from dbgrains.serialization.web import describable, json_reader, shown_json

_FIELD: Final = re.compile(r"(?:missing required|contains unknown) field `(.*)`$")
"""The name of an argument that is missing, or that the method doesn't have."""


class ArgumentsError(SerializationError):
    """JSON that is no arguments of the method. Nothing was sent."""

    def __init__(self, method: str, text: str, *, path: str = "", is_json: bool = True) -> None:
        super().__init__(f"{method}: {f'argument `{path}`: ' if path else ''}{text}")
        self.path = path
        """The place of the wrong value, such as `order.lines[0].count`; empty if it is the whole."""
        self.is_json = is_json
        """False if the text can't be read as JSON at all."""


class JsonMethod(Protocol):
    """A method that takes and gives JSON."""

    method: GrainMethod

    def call(self, arguments: bytes, caller: Any) -> CallMessage:
        """The call with these arguments; nothing stands for none. References to grains in them call in the name of
        `caller`. Raises ArgumentsError.
        """
        ...

    def answer(self, value: Any) -> bytes:
        """A result, or an item of a stream, as JSON. Raises SerializationError for one that has no JSON."""
        ...


def json_method(method: GrainMethod) -> JsonMethod:
    return TypedJson(method) if isinstance(method.arguments, TypedArguments) else ProtoJson(method)


class TypedJson:
    """A method of a grain class."""

    def __init__(self, method: GrainMethod) -> None:
        assert isinstance(method.arguments, TypedArguments)
        self.method = method
        self.parameters: Sequence[Parameter] = method.arguments.parameters
        self._readers = {one.name: json_reader(one.annotation) for one in self.parameters}
        result = method.result
        self._result = node_of(result.annotation if isinstance(result, TypedValue) else Any, is_web=True)
        self.arguments = self._struct(lambda one: describable(one.annotation))
        """A class with the arguments as fields, for their JSON schema."""
        self._decoder = msgspec.json.Decoder(self._struct(lambda _: msgspec.Raw))

    def _struct(self, type_of: Any) -> Any:
        """A class with the arguments as fields. An omitted argument decodes to its `Parameter`."""
        fields: list[Any] = [
            (one.name, type_of(one), *(() if one.required else (_left_out(one),))) for one in self.parameters
        ]
        name, kind = self.method.attribute, self.method.kind
        return msgspec.defstruct(name, sorted(fields, key=len), forbid_unknown_fields=True, module=kind)

    def call(self, arguments: bytes, caller: Any) -> CallMessage:
        name = self.method.full_name
        try:
            values = in_name_of(caller, self._decode, arguments.strip() or b"{}")
        except (msgspec.ValidationError, MismatchError) as error:
            text, path = _explained(MismatchError(error))
            raise ArgumentsError(name, text, path=path) from None
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            form = ", ".join(f'"{one.name}": ...' for one in self.parameters)
            raise ArgumentsError(name, f"this is no JSON: {error}; expected {{{form}}}", is_json=False) from None
        while values and values[-1] is self.parameters[len(values) - 1]:
            values.pop()  # left out at the end: the grain's own defaults apply
        return self.method.call(tuple(values))

    def _decode(self, arguments: bytes) -> list[Any]:
        found, values = self._decoder.decode(arguments), []
        for one in self.parameters:
            try:
                values.append(one if (text := getattr(found, one.name)) is one else self._readers[one.name](text))
            except ValueError as error:
                raise MismatchError(error, f".{one.name}") from None
        return values

    def answer(self, value: Any) -> bytes:
        return _result_as_json(self.method, value, self._result)


def _left_out(parameter: Parameter) -> Any:
    """The field's default. It is made by a function, because msgspec describes only defaults that it can encode."""
    return msgspec.field(default_factory=lambda: parameter)


class ProtoJson:
    """A method of a service in a .proto: its request and response are objects, as protobuf writes them in JSON."""

    def __init__(self, method: GrainMethod) -> None:
        self.method = method
        self._request = request_class(method)

    def call(self, arguments: bytes, caller: Any) -> CallMessage:
        name = self.method.full_name
        if self._request is None:
            if arguments.strip() not in (b"", b"{}"):
                raise ArgumentsError(name, "it takes no arguments")
            return self.method.call(())
        try:
            request = json_format.Parse(arguments.strip() or b"{}", self._request())
        except (json_format.ParseError, ValueError, TypeError, RecursionError) as error:
            # Older versions of protobuf don't turn each of these into a ParseError.
            raise ArgumentsError(name, str(error), is_json=_is_json(arguments)) from None
        return self.method.call((request,))

    def answer(self, value: Any) -> bytes:
        return _result_as_json(self.method, value)


def _result_as_json(method: GrainMethod, value: Any, node: Node | None = None) -> bytes:
    try:
        return to_json(value, node)
    except Exception as error:
        raise SerializationError(f"{method.full_name}: its result has no JSON: {error}", outcome=Outcome.RAN) from error


def to_json(value: Any, node: Node | None = None) -> bytes:
    """The JSON of a value as a web service shows it. Numbers that JSON lacks, such as NaN, are null."""
    if isinstance(value, Message):
        return json_format.MessageToJson(value, indent=None).encode()
    return shown_json(value, node)


def _explained(error: MismatchError) -> tuple[str, str]:
    text, path = error.text, error.path.removeprefix(".")
    if hasattr(error.origin, "errors"):  # pydantic's ValidationError
        first = error.origin.errors(include_url=False, include_context=False, include_input=False)[0]
        return first["msg"], path + _joined(first["loc"])
    if field := _FIELD.search(text):
        path = f"{path}.{field[1]}" if path else field[1]
        text = "it is missing" if "missing" in text else "there is none of this name"
    return text, path


def _joined(place: Iterable[str | int]) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place)


def _is_json(text: bytes) -> bool:
    try:
        msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True
