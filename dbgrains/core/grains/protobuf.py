"""Grain methods that are defined in a .proto file. `rpc` describes one, with the codecs of its request and response.

Protobuf messages are mutable, so a grain never shares one with its caller: even local calls serialize them.
"""

import json
from collections.abc import Callable
from hashlib import blake2b
from typing import Any, Final

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from dbgrains.core.grains.method import BytesCall, GrainMethod, InvalidValue
from dbgrains.core.grains.reentrancy import turn_mode
from dbgrains.errors import SerializationError
from dbgrains.errors.failure_text import summary_of
from dbgrains.model.contract import MethodShape, ParameterShape, Shape
from dbgrains.serialization.protobuf_any import repacked
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS

_TYPES: Final = {
    number: name.removeprefix("TYPE_").lower() for name, number in vars(FieldDescriptor).items() if name[:5] == "TYPE_"
}


def rpc(
    kind: str,
    name: str,
    attribute: str,
    request: type[Message] | None,
    response: type[Message] | None,
    *,
    stream: bool = False,
    oneway: bool = False,
    readonly: bool = False,
    reentrant: bool = False,
    idempotent: bool = False,
    internal: bool = False,
    timeout_s: float | None = None,
) -> GrainMethod:
    """Describe one method of a service. `request` and `response` are None for `google.protobuf.Empty`."""
    full_name = f"{kind}.{name}"

    def shape() -> MethodShape:
        parameters = () if request is None else (ParameterShape("request", message_shape(request)),)
        return MethodShape(
            name, parameters, _name_of(None) if response is None else message_shape(response), oneway, stream
        )

    return GrainMethod(
        kind,
        name,
        attribute,
        arguments=_Request(full_name, request),
        result=None if response is None else _Response(full_name, response),
        shape=shape,
        mode=turn_mode(reentrant=reentrant, readonly=readonly),
        oneway=oneway,
        is_stream=stream,
        repeatable=not stream and (readonly or idempotent),
        timeout_s=timeout_s,
        shared_counts=(0,) if request is None else (),
        is_internal=internal,
    )


def request_class(method: GrainMethod) -> type[Message] | None:
    """The class of a method's request; None for `Empty`."""
    arguments = method.arguments
    assert isinstance(arguments, _Request)
    return arguments.cls


def response_class(method: GrainMethod) -> type[Message] | None:
    """The class of a method's response or stream items; None for `Empty`."""
    return method.result.cls if isinstance(method.result, _Response) else None


class _Request:
    """Encodes and decodes the request, the only argument that a method can have."""

    __slots__ = ("_method", "_pack", "_unpack", "cls", "required_count")
    decode_in_parts = None

    def __init__(self, method: str, cls: type[Message] | None) -> None:
        self._method = method
        self.cls = cls
        self.required_count = 0 if cls is None else 1
        if cls is not None:  # cached: attribute lookup on protobuf messages is slow
            self._pack: Callable[[Message], bytes] = cls.SerializeToString
            self._unpack: Callable[[bytes], Message] = cls.FromString

    def pack(self, args: tuple[object, ...]) -> bytes:
        cls = self.cls
        if cls is None:
            return b""
        request = args[0]
        if type(request) is not cls:
            raise SerializationError(f"{self._method}: got {_described(request)}; expected {_name_of(cls)}")
        try:
            return self._pack(request)
        except Exception as error:
            raise _not_encoded(self._method, cls, error) from error

    def check(self, payload: bytes) -> None:
        """Parse the payload, because protobuf can serialize messages that are nested too deeply to parse."""
        if self.cls is not None:
            try:
                self._unpack(payload)
            except PARSE_ERRORS as error:
                raise self._not_read(error) from error

    def _not_read(self, error: Exception) -> SerializationError:
        return SerializationError(f"{self._method}: its request is not a valid {_name_of(self.cls)}: {error}")

    def normalized(self, payload: bytes, *, ignores_generated: bool = False) -> tuple[bytes, bytes]:
        """Only an `Any` needs a stable digest, because the encoding already omits fields that are not set."""
        if self.cls is None:
            return payload, b""
        try:
            in_order = self._unpack(payload).SerializePartialToString(deterministic=True)
        except PARSE_ERRORS:
            return payload, b""
        canonical = repacked(self.cls, in_order)
        return in_order, canonical and blake2b(canonical, digest_size=8).digest()

    def by_position(self, function: Callable[..., object]) -> Callable[..., object]:
        return function

    def invoker(self, function: Callable[..., object]) -> Callable[[object, BytesCall], object]:
        if self.cls is None:
            return lambda grain, _: function(grain)
        unpack = self._unpack

        def invoke(grain: object, call: BytesCall) -> object:
            try:
                request = unpack(call.payload)
            except PARSE_ERRORS as error:
                raise InvalidValue(self._not_read(error)) from error
            return function(grain, request)

        return invoke


class _Response:
    """Encodes and decodes the response, or an item of a stream."""

    __slots__ = ("_method", "_pack", "_unpack", "cls")
    has_references = False
    decode_in_parts = None

    def __init__(self, method: str, cls: type[Message]) -> None:
        self._method = method
        self.cls = cls
        self._pack: Callable[[Message], bytes] = cls.SerializeToString
        self._unpack: Callable[[bytes], Message] = cls.FromString

    def pack(self, value: object) -> bytes:
        if type(value) is not self.cls:
            raise SerializationError(
                f"{self._method} returned {_described(value)}; its .proto declares {_name_of(self.cls)}"
            )
        try:
            return self._pack(value)
        except Exception as error:
            raise _not_encoded(self._method, self.cls, error) from error

    def unpack(self, payload: bytes) -> Any:
        try:
            return self._unpack(payload)
        except PARSE_ERRORS as error:
            raise SerializationError(
                f"{self._method}: its response is not a valid {_name_of(self.cls)}: {error}"
            ) from error


def _not_encoded(method: str, cls: type[Message], error: Exception) -> SerializationError:
    """Wrap a serialization error, whose type depends on the protobuf implementation."""
    return SerializationError(f"{method}: a {_name_of(cls)} cannot be encoded: {summary_of(error)}")


def _name_of(cls: type[Message] | None) -> str:
    return "google.protobuf.Empty" if cls is None else str(cls.DESCRIPTOR.full_name)


def _described(value: object) -> str:
    return str(value.DESCRIPTOR.full_name) if isinstance(value, Message) else type(value).__qualname__


def message_shape(cls: type[Message]) -> Shape:
    """A JSON schema of a message and its nested messages, with field numbers as property names.

    No field is required, because a missing field has its default value.
    """
    definitions: dict[str, object] = {}
    _define(cls.DESCRIPTOR, definitions)
    schema = {"$ref": f"#/$defs/{cls.DESCRIPTOR.full_name}", "$defs": definitions}
    return json.dumps(schema, sort_keys=True, separators=(",", ":"))


def _define(message: Any, definitions: dict[str, object]) -> None:
    if message.full_name in definitions:
        return
    properties: dict[str, object] = {}
    definitions[message.full_name] = {"type": "object", "properties": properties}
    for field in message.fields:
        property_schema = {"type": _TYPES[field.type]}
        if field.message_type is not None:
            _define(field.message_type, definitions)
            property_schema = {"$ref": f"#/$defs/{field.message_type.full_name}"}
        properties[str(field.number)] = (
            {"type": "array", "items": property_schema} if field.is_repeated else property_schema
        )
