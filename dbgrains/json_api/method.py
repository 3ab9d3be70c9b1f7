"""JsonMethod: converts the arguments of a grain method from JSON, and its result to JSON.

The arguments are an object keyed by parameter name. They are validated before anything is sent, and an error has the
path of the invalid value. Results are serialized as a web service would: pydantic models in their external form, with
secrets masked.

`json_method` returns a `TypedJson` for a method of a grain class, and a `ProtoJson` for a method of a .proto service.
"""

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol

import msgspec
from google.protobuf import json_format
from google.protobuf.message import Message

from dbgrains.core.grains.codec import Parameter, TypedArguments, TypedValue
from dbgrains.core.grains.method import CallMessage, GrainMethod
from dbgrains.core.grains.protobuf import request_class
from dbgrains.core.grains.reference import GrainCalls
from dbgrains.errors import Outcome, SerializationError
from dbgrains.serialization.losses import has_untyped
from dbgrains.serialization.nesting import DEPTH_MAX, PAST_THE_LIMIT, TOO_DEEP, is_json_deeper, is_past_the_limit
from dbgrains.serialization.nodes import MismatchError, Node
from dbgrains.serialization.protobuf_input import check_json
from dbgrains.serialization.pydantic_api import first_errors
from dbgrains.serialization.references import in_name_of
from dbgrains.serialization.transcoding import json_transcoder
from dbgrains.serialization.tree import node_of
from dbgrains.serialization.web import describable, json_reader, shown_json

PROTOBUF_QUICK_BYTES_MAX: Final = 4096
"""Messages up to this size take a few milliseconds at most, and are converted inline."""

_FIELD: Final = re.compile(r"(?:missing required|contains unknown) field `(.*)`$")
"""Extracts the name of a missing or unknown argument from a msgspec error."""


class ArgumentsError(SerializationError):
    """The JSON is not valid for the method's parameters. Nothing was sent."""

    def __init__(self, method: str, text: str, *, path: str = "", is_json: bool = True) -> None:
        super().__init__(f"{method}: {f'argument `{path}`: ' if path else ''}{text}")
        self.path = path
        """The path of the invalid value, such as `order.lines[0].count`. Empty for the whole document."""
        self.is_json = is_json
        """False if the input is not well-formed JSON."""


class JsonMethod(Protocol):
    """The JSON codec of one grain method."""

    method: GrainMethod
    quick_bytes_max: int
    """Arguments up to this size take a few milliseconds, and are converted on the event loop."""

    def call(self, arguments: bytes, caller: GrainCalls) -> CallMessage:
        """Decode the arguments into a call. Empty input means no arguments. Grain references in the arguments make
        their calls through `caller`. Raises ArgumentsError.
        """
        ...

    def encode_response(self, value: object) -> bytes:
        """Encode a result or a stream item. Raises SerializationError if it is not JSON serializable."""
        ...

    def transcode(self, reply: object) -> bytes | None:
        """The `encode_response` of a reply's value, if that needs no decoding."""
        ...


def json_method(method: GrainMethod) -> JsonMethod:
    return TypedJson(method) if isinstance(method.arguments, TypedArguments) else ProtoJson(method)


class TypedJson:
    """The codec of a method of a grain class."""

    quick_bytes_max = 32 * 1024

    def __init__(self, method: GrainMethod) -> None:
        assert isinstance(method.arguments, TypedArguments)
        self.method = method
        self.parameters: Sequence[Parameter] = method.arguments.parameters
        self._readers = {parameter.name: json_reader(parameter.annotation) for parameter in self.parameters}
        self._has_untyped = any(has_untyped(node_of(parameter.annotation)) for parameter in self.parameters)
        """Only untyped positions have a limit on their depth."""
        result = method.result
        self._result = node_of(result.annotation if isinstance(result, TypedValue) else Any, is_web=True)
        self._transcode = json_transcoder(node_of(result.annotation)) if isinstance(result, TypedValue) else None
        self.arguments = self._struct(lambda parameter: describable(parameter.annotation))
        """A Struct with a field for each parameter, from which the JSON schema is generated."""
        self._decoder = msgspec.json.Decoder(self._struct(lambda _: msgspec.Raw))

    def _struct(self, type_of: Callable[[Parameter], object]) -> type[msgspec.Struct]:
        """Define a Struct with a field for each parameter. An omitted argument decodes to its `Parameter`."""
        required: list[Any] = []
        optional: list[Any] = []
        for parameter in self.parameters:
            if parameter.required:
                required.append((parameter.name, type_of(parameter)))
            else:
                optional.append((parameter.name, type_of(parameter), _omitted(parameter)))
        fields = required + optional  # msgspec rejects a required field after an optional one
        return msgspec.defstruct(self.method.attribute, fields, forbid_unknown_fields=True, module=self.method.kind)

    def _form(self) -> str:
        return "{" + ", ".join(f'"{parameter.name}": ...' for parameter in self.parameters) + "}"

    def call(self, arguments: bytes, caller: GrainCalls) -> CallMessage:
        name = self.method.full_name
        try:
            values = in_name_of(caller, self._decode, arguments.strip() or b"{}")
        except (msgspec.ValidationError, MismatchError) as error:
            text, path = _explained(MismatchError(error))
            form = "" if arguments.lstrip()[:1] in b"{" else f"; pass the arguments as {self._form()}"
            raise ArgumentsError(name, text + form, path=path) from None
        except RecursionError:
            raise ArgumentsError(name, TOO_DEEP) from None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise ArgumentsError(name, f"invalid JSON: {error}; expected {self._form()}", is_json=False) from None
        while values and values[-1] is self.parameters[len(values) - 1]:
            values.pop()  # trailing omitted arguments get the grain's own defaults
        try:
            return self.method.call(tuple(values))
        except SerializationError as error:  # JSON can express more than a call can carry, such as a huge int key
            raise ArgumentsError(name, str(error).removeprefix(f"{name}: ")) from error

    def _decode(self, arguments: bytes) -> list[object]:
        """The arguments in parameter order. An omitted argument is represented by its `Parameter`."""
        raw_arguments = self._decoder.decode(arguments)
        is_deep = self._has_untyped and is_json_deeper(arguments, DEPTH_MAX + 1)  # one level holds the arguments
        values = []
        for parameter in self.parameters:
            raw = getattr(raw_arguments, parameter.name)
            is_omitted = raw is parameter
            try:
                values.append(parameter if is_omitted else self._readers[parameter.name](raw))
            except ValueError as error:
                raise MismatchError(error, f".{parameter.name}") from None
            if is_deep and not is_omitted and is_past_the_limit(node_of(parameter.annotation), values[-1]):
                raise MismatchError(PAST_THE_LIMIT, f".{parameter.name}")
        return values

    def encode_response(self, value: object) -> bytes:
        return _result_as_json(self.method, value, self._result)

    def transcode(self, reply: Any) -> bytes | None:
        if type(reply) in self.method.bare_results:
            return self.encode_response(reply)
        is_encoded = type(reply) is self.method.bytes_reply
        return self._transcode(reply.payload) if self._transcode is not None and is_encoded else None


def _omitted(parameter: Parameter) -> object:
    """The default of an optional field. A factory, because msgspec's schemas need plain defaults to be encodable."""
    return msgspec.field(default_factory=lambda: parameter)


class ProtoJson:
    """The codec of a method of a .proto service, which uses protobuf's JSON mapping."""

    quick_bytes_max = PROTOBUF_QUICK_BYTES_MAX

    def __init__(self, method: GrainMethod) -> None:
        self.method = method
        self._request = request_class(method)

    def call(self, arguments: bytes, caller: GrainCalls) -> CallMessage:
        name = self.method.full_name
        if self._request is None:
            if arguments.strip() not in (b"", b"{}"):
                raise ArgumentsError(name, "it takes no arguments")
            return self.method.call(())
        try:
            text = arguments.strip() or b"{}"
            request = json_format.Parse(text, self._request())
            check_json(text, request.DESCRIPTOR)
        except MismatchError as error:
            raise ArgumentsError(name, error.text, path=error.path.removeprefix(".")) from None
        except (json_format.ParseError, ValueError, RecursionError) as error:
            raise ArgumentsError(name, str(error), is_json=_is_json(arguments)) from None
        return self.method.call((request,))

    def encode_response(self, value: object) -> bytes:
        return _result_as_json(self.method, value)

    def transcode(self, reply: object) -> None:
        return None


def _result_as_json(method: GrainMethod, value: object, node: Node | None = None) -> bytes:
    try:
        return to_json(value, node)
    except Exception as error:
        raise SerializationError(
            f"{method.full_name}: its result is not JSON serializable: {error}", outcome=Outcome.RAN
        ) from error


def to_json(value: object, node: Node | None = None) -> bytes:
    """Encode a value as a web service would. Numbers that JSON lacks, such as NaN, become null."""
    if isinstance(value, Message):
        return json_format.MessageToJson(value, indent=None).encode()
    return shown_json(value, node)


def _explained(error: MismatchError) -> tuple[str, str]:
    text, path = error.text, error.path.removeprefix(".")
    if hasattr(error.origin, "error_count"):  # pydantic's ValidationError
        (first,) = first_errors(error.origin, 1)
        if first["msg"].startswith("Recursion error"):
            return TOO_DEEP, path
        return first["msg"], path + _joined(first["loc"])
    if field := _FIELD.search(text):
        path = f"{path}.{field[1]}" if path else field[1]
        text = "it is missing" if "missing" in text else "there is no such parameter or field"
    return text, path


def _joined(path: Iterable[str | int]) -> str:
    return "".join(f"[{part}]" if isinstance(part, int) else f".{part}" for part in path)


def _is_json(text: bytes) -> bool:
    try:
        msgspec.json.decode(text)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return False
    return True
