"""JsonMethod: a method of a grain that is called with JSON and answers with JSON.

For callers that don't have the class: web clients and people at a prompt. The arguments are an object with their names,
checked before anything is sent; an error names the place of the wrong value. Results are what a web service shows:
pydantic models in their outside form, secrets as stars.

`TypedJson` is for the methods of grain classes, `ProtoJson` for those of a .proto. `json_method` chooses.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import Any, Final, Protocol

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dbgrains.errors import Outcome, SerializationError
from dbgrains.grains.annotation_codec import dump_shown, in_name_of, load, text_and_place
from dbgrains.grains.codec import Parameter, TypedArguments
from dbgrains.grains.constraints import UncheckedConstraintError, constraint_check
from dbgrains.grains.form_times import with_seconds
from dbgrains.grains.generated import request_class
from dbgrains.grains.method import CallMessage, GrainMethod
from dbgrains.grains.stand_ins import for_msgspec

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
        fields: list[Any] = [
            (one.name, for_msgspec(one.annotation), *(() if one.required else (_left_out(one),)))
            for one in self.parameters
        ]
        fields.sort(key=len)  # those without a default come first
        self.arguments = msgspec.defstruct(method.attribute, fields, forbid_unknown_fields=True, module=method.kind)
        """A class with the arguments as fields. One that was left out is its `Parameter`."""
        self._decoder = msgspec.json.Decoder(self.arguments, dec_hook=load)
        self._checks = [(one, check) for one in self.parameters if (check := _check_of(one)) is not None]

    def call(self, arguments: bytes, caller: Any) -> CallMessage:
        name = self.method.full_name
        try:
            found = in_name_of(caller, self._decode, arguments.strip() or b"{}")
        except msgspec.ValidationError as error:
            text, path = _explained(error)
            raise ArgumentsError(name, text, path=path) from None
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
            form = ", ".join(f'"{one.name}": ...' for one in self.parameters)
            raise ArgumentsError(name, f"this is no JSON: {error}; expected {{{form}}}", is_json=False) from None
        for parameter, check in self._checks:
            if (value := getattr(found, parameter.name)) is not parameter:
                try:
                    check(value)
                except ValueError as error:
                    raise ArgumentsError(name, str(error), path=parameter.name) from None
        values = [getattr(found, one.name) for one in self.parameters]
        while values and values[-1] is self.parameters[len(values) - 1]:
            values.pop()  # left out at the end: the grain's own defaults apply
        return self.method.call(tuple(values))

    def _decode(self, arguments: bytes) -> Any:
        try:
            return self._decoder.decode(arguments)
        except msgspec.ValidationError as error:
            if "RFC3339" in str(error):
                with suppress(OverflowError):  # an int beyond 64 bits, beside a time that may well be wrong
                    return self._decoder.decode(with_seconds(self.arguments, arguments))
            raise

    def answer(self, value: Any) -> bytes:
        return _result_as_json(self.method, value)


def _left_out(parameter: Parameter) -> Any:
    """The field's default. It is made by a function, because msgspec describes only defaults that it can encode."""
    return msgspec.field(default_factory=lambda: parameter)


def _check_of(parameter: Parameter) -> Callable[[Any], Any] | None:
    """The check of the constraints that only pydantic knows."""
    try:
        return constraint_check(for_msgspec(parameter.annotation))
    except UncheckedConstraintError:
        return None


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


def _result_as_json(method: GrainMethod, value: Any) -> bytes:
    try:
        return to_json(value)
    except Exception as error:
        raise SerializationError(f"{method.full_name}: its result has no JSON: {error}", outcome=Outcome.RAN) from error


def to_json(value: Any) -> bytes:
    """The JSON of a value as a web service shows it. Numbers that JSON lacks, such as NaN, are null."""
    if isinstance(value, Message):
        return json_format.MessageToJson(value, indent=None).encode()
    try:
        return _ENCODER.encode(value)
    except (OverflowError, UnicodeEncodeError):  # an int beyond 64 bits, or half an emoji
        plain = msgspec.to_builtins(value, str_keys=True, enc_hook=dump_shown)
        plain = json.loads(json.dumps(plain), parse_constant=lambda _: None)
        return json.dumps(plain, ensure_ascii=False).encode("utf-8", "replace")


_ENCODER: Final = msgspec.json.Encoder(enc_hook=dump_shown)


def _explained(error: msgspec.ValidationError) -> tuple[str, str]:
    text, path = text_and_place(error)
    path = path.removeprefix(".")
    if inner := _pydantic_errors(error):
        return inner[0]["msg"], path + _joined(inner[0]["loc"])
    if field := _FIELD.search(text):
        path = f"{path}.{field[1]}" if path else field[1]
        text = "it is missing" if "missing" in text else "there is none of this name"
    return text, path


def _pydantic_errors(error: BaseException) -> list[Any]:
    """Errors that pydantic found in one of its models, and `load` made into a text."""
    cause: Any = error.__cause__
    while cause is not None and not hasattr(cause, "errors"):
        cause = cause.__cause__ or cause.__context__
    return [] if cause is None else cause.errors(include_url=False, include_context=False, include_input=False)


def _joined(place: Iterable[str | int]) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in place)


def _is_json(text: bytes) -> bool:
    try:
        msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return False
    return True
