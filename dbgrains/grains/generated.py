"""The parts that generated grain modules share. Generated code imports this module; users don't.

A service of a .proto becomes three classes: its base, which a user implements; its actor, which hosts implementations
and is a kind; and its client. Their methods are written out by the generator (`dbgrains.codegen`), so that readers and
type checkers see them. `ServiceBase`, `ServiceActor` and `ServiceClient` are the common part, and `rpc` describes a
method.

Messages are protobuf's. They can be changed, so a grain and its callers never share one: within a process they are
copied.
"""

from __future__ import annotations

import json
from abc import ABC
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from typing import Any, ClassVar, Final, Protocol, TypeAlias, TypeVar, cast

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message

from dbgrains.config import REQUEST_TIMEOUT_S_MAX, check_positive, described
from dbgrains.errors import ConfigError, SerializationError
from dbgrains.grains.class_errors import refuse
from dbgrains.grains.context import GrainBase
from dbgrains.grains.contract import GrainContract
from dbgrains.grains.implementation import check_factory
from dbgrains.grains.kind import ClusterKind, GrainKind
from dbgrains.grains.method import BytesCall, CallMessage, GrainMethod, InvalidValue
from dbgrains.grains.reentrancy import TurnMode
from dbgrains.grains.reference import GrainCalls, GrainReference, refused
from dbgrains.grains.streams import RequestSender, StreamReader
from dbgrains.model.contract import MethodShape, ParameterShape, Shape
from dbgrains.model.identity import ClusterIdentity, check_name
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.util.failure_text import summary_of

F = TypeVar("F", bound=Callable[..., Any])

_TYPES: Final = {
    number: name.removeprefix("TYPE_").lower() for name, number in vars(FieldDescriptor).items() if name[:5] == "TYPE_"
}

OnError: TypeAlias = Callable[[BaseException | str], None]
"""A function that answers with an error: an exception, or its text."""


class HasCluster(Protocol):
    """The context of an actor or of a grain."""

    @property
    def cluster(self) -> Any: ...


Caller: TypeAlias = GrainCalls | HasCluster
"""A caller: a cluster, or a context."""

T = TypeVar("T")
Call: TypeAlias = Coroutine[Any, Any, T]
"""A call that begins when it is awaited."""


class ServiceBase(GrainBase, ABC):
    """Base of the classes that users implement."""

    _actor: ClassVar[type[ServiceActor]]
    """The class that was generated with this one."""

    def __init_subclass__(cls, **options: Any) -> None:
        """Let a class override `NAME_reenter` in place of the abstract method `NAME`."""
        super().__init_subclass__(**options)
        for name, method in vars(cls).items():
            if "internal" in getattr(method, "__dbgrains__", ()):
                refuse(cls, name, method, "say it in the .proto: option (dbgrains.method) = {internal: true}")
        for name in {name for base in cls.__bases__ for name in getattr(base, "__abstractmethods__", ())}:
            later = getattr(cls, f"{name}_reenter", None)
            is_abstract = getattr(getattr(cls, name), "__isabstractmethod__", False)
            if is_abstract and later is not None and not hasattr(later, "__dbgrains_default__"):
                setattr(cls, name, later)

    @classmethod
    def cluster_kind(cls) -> ClusterKind:
        """The kind for `kinds=`, as the generated actor makes it: `CartActor.kind(Cart)`."""
        return cls._actor.kind(cls)


def not_overridden(method: F) -> F:
    """Mark a `_reenter` method that the generator has written, so that an overridden one can be told from it."""
    method.__dbgrains_default__ = True  # type: ignore[attr-defined]
    return method


class ServiceActor:
    """Base of the classes that host implementations. Only the class is used; no instance is made."""

    KIND: ClassVar[str]
    BASE: ClassVar[type[ServiceBase]]
    CONTRACT: ClassVar[GrainContract]
    OPTIONS: ClassVar[dict[str, Any]] = {}
    """Options of the kind in the .proto."""

    def __init_subclass__(cls, **options: Any) -> None:
        super().__init_subclass__(**options)
        if "BASE" in vars(cls):
            cls.BASE._actor = cls

    @classmethod
    def kind(
        cls,
        factory: Callable[..., Any],
        *,
        provider: Any = None,
        tracebacks: bool = False,
        **options: Any,
    ) -> ClusterKind:
        """The kind for `kinds=`.

        `factory` is the class, whose constructor's parameters `provider` fills by their annotations, or a function of
        (context, identity). Everything is as in `Grain.kind`; options that the .proto sets may be overridden.
        """
        check_factory(cls.CONTRACT, factory, cls.BASE)
        return GrainKind(
            cls.CONTRACT,
            factory,
            base=cls.BASE,
            provider=provider,
            tracebacks=tracebacks,
            **{**cls.OPTIONS, **options},
        )


class ServiceClient(GrainReference):
    """Base of the classes that callers use."""

    __slots__ = ("_identity", "_request", "_requests", "_timeout_s")
    CONTRACT: ClassVar[GrainContract]

    def __init__(self, caller: Caller, identity: str, *, timeout: float | None = None) -> None:
        """`timeout`, in seconds, is for calls that set none; None: the timeout of the method, or the configured one."""
        calls = caller if isinstance(caller, GrainCalls) else getattr(caller, "cluster", None)
        if not isinstance(calls, GrainCalls):
            raise ConfigError(f"{type(self).__name__}: got {described(caller)}; expected a cluster, or a context")
        if calls.use_contract(self.CONTRACT):
            raise ConfigError(
                f"kind {self.CONTRACT.kind!r} means two things in one process: {self.CONTRACT.owner} is one of two "
                "services with this kind; use one of them for both, or give one another kind"
            )
        self._requests = cast(RequestSender, calls)
        self._request: Callable[..., Awaitable[Any]] = self._requests.send_request
        self._identity = check_name("identity", identity)
        self._timeout_s = None if timeout is None else _checked(timeout)

    @property
    def cluster_identity(self) -> ClusterIdentity:
        """Kind and identity, for example to subscribe the grain to a topic."""
        return ClusterIdentity(self.CONTRACT.kind, self._identity)

    def _call(self, method: GrainMethod, args: tuple[Message, ...], timeout: float | None) -> Call[Any]:
        """Call a method with the request as it is now: the call may begin later, in a task."""
        try:
            call: Any = self._value(method, method.call(args), self._time_for(method, timeout))
        except Exception as error:  # noqa: BLE001  whoever awaits the call gets it
            return refused(error)
        call.__qualname__ = method.full_name  # for warnings about a forgotten `await`
        return cast(Call[Any], call)

    async def _value(self, method: GrainMethod, message: CallMessage, timeout_s: float | None) -> Any:
        return method.value(await self._request(self._identity, method.kind, message, timeout_s))

    def _send(self, method: GrainMethod, args: tuple[Message, ...], timeout: float | None) -> Awaitable[Any]:
        """Call a method from code that an earlier version has generated. The answer is for `method.value`."""
        return self._request(self._identity, method.kind, method.call(args), self._time_for(method, timeout))

    def _time_for(self, method: GrainMethod, timeout: float | None) -> float | None:
        timeout_s = self._timeout_s if timeout is None else _checked(timeout)
        return method.timeout_s if timeout_s is None else timeout_s

    def _stream(self, method: GrainMethod, args: tuple[Message, ...], timeout: float | None) -> AsyncIterator[Any]:
        timeout_s = self._time_for(method, timeout) or self._requests.system.cluster.config.request_timeout_s
        return StreamReader(self._requests, method, self._identity, method.call(args), timeout_s)

    def __repr__(self) -> str:
        return f"<grain {self.CONTRACT.kind}/{self._identity!r:.80}>"


def contract(kind: str, service: str, *methods: GrainMethod) -> GrainContract:
    return GrainContract(kind, methods, owner=service)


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
    """Describe one method of a service. `request` and `response` are None where the .proto says Empty."""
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
        mode=TurnMode.FREE if reentrant else TurnMode.SHARED if readonly else TurnMode.EXCLUSIVE,
        oneway=oneway,
        is_stream=stream,
        repeatable=not stream and (readonly or idempotent),
        timeout_s=timeout_s,
        shared_counts=(0,) if request is None else (),
        is_internal=internal,
    )


def request_class(method: GrainMethod) -> type[Message] | None:
    """The class of a method's request; None where the .proto says Empty."""
    arguments = method.arguments
    assert isinstance(arguments, _Request)
    return arguments.cls


def response_class(method: GrainMethod) -> type[Message] | None:
    """The class of a method's response, or of the items of its stream; None where the .proto says Empty."""
    return method.result.cls if isinstance(method.result, _Response) else None


class _Request:
    """Encodes and decodes the request, the only argument that a method can have."""

    __slots__ = ("_method", "_pack", "_unpack", "cls", "required_count")
    decode_in_parts = None

    def __init__(self, method: str, cls: type[Message] | None) -> None:
        self._method = method
        self.cls = cls
        self.required_count = 0 if cls is None else 1
        if cls is not None:  # looked up once: protobuf's messages take long to find their own methods
            self._pack: Callable[[Message], bytes] = cls.SerializeToString
            self._unpack: Callable[[bytes], Message] = cls.FromString

    def pack(self, args: tuple[Any, ...]) -> bytes:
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
        """Protobuf writes messages that are nested more deeply than it reads."""
        if self.cls is not None:
            try:
                self._unpack(payload)
            except PARSE_ERRORS as error:
                raise self._not_read(error) from error

    def _not_read(self, error: Exception) -> SerializationError:
        return SerializationError(f"{self._method}: its request is no {_name_of(self.cls)}: {error}")

    def in_order(self, payload: bytes) -> bytes:
        try:
            return payload if self.cls is None else self._unpack(payload).SerializePartialToString(deterministic=True)
        except PARSE_ERRORS:
            return payload

    def by_position(self, function: Callable[..., Any]) -> Callable[..., Any]:
        return function

    def invoker(self, function: Callable[..., Any]) -> Callable[[object, BytesCall], Any]:
        if self.cls is None:
            return lambda grain, _: function(grain)
        unpack = self._unpack

        def invoke(grain: object, call: BytesCall) -> Any:
            try:
                request = unpack(call.payload)
            except PARSE_ERRORS as error:
                raise InvalidValue(self._not_read(error)) from error
            return function(grain, request)

        return invoke


class _Response:
    """Encodes and decodes the response, or an item of a stream."""

    __slots__ = ("_method", "_pack", "_unpack", "cls")
    refers = False
    reads_bare_bytes = True
    decode_in_parts = None

    def __init__(self, method: str, cls: type[Message]) -> None:
        self._method = method
        self.cls = cls
        self._pack: Callable[[Message], bytes] = cls.SerializeToString
        self._unpack: Callable[[bytes], Message] = cls.FromString

    def pack(self, value: Any) -> bytes:
        if type(value) is not self.cls:
            raise SerializationError(
                f"{self._method} returned {_described(value)}; its .proto says {_name_of(self.cls)}"
            )
        try:
            return self._pack(value)
        except Exception as error:
            raise _not_encoded(self._method, self.cls, error) from error

    def unpack(self, payload: bytes) -> Any:
        try:
            return self._unpack(payload)
        except PARSE_ERRORS as error:
            raise SerializationError(f"{self._method}: its response is no {_name_of(self.cls)}: {error}") from error


def _not_encoded(method: str, cls: type[Message], error: Exception) -> SerializationError:
    """The error for a message that protobuf cannot encode. Which exception it raises depends on its implementation."""
    return SerializationError(f"{method}: a {_name_of(cls)} cannot be encoded: {summary_of(error)}")


def _name_of(cls: type[Message] | None) -> str:
    return "google.protobuf.Empty" if cls is None else str(cls.DESCRIPTOR.full_name)


def _described(value: object) -> str:
    return str(value.DESCRIPTOR.full_name) if isinstance(value, Message) else type(value).__qualname__


def _checked(timeout: float) -> float:
    if type(timeout) is float and 0.0 < timeout <= REQUEST_TIMEOUT_S_MAX:
        return timeout
    return check_positive("timeout", timeout, maximum=REQUEST_TIMEOUT_S_MAX)


def message_shape(cls: type[Message]) -> Shape:
    """The shape of a message and of all messages in it: a JSON schema with the numbers of the fields as names.

    No field is required: a message without a field has that field's default.
    """
    definitions: dict[str, Any] = {}
    _define(cls.DESCRIPTOR, definitions)
    schema = {"$ref": f"#/$defs/{cls.DESCRIPTOR.full_name}", "$defs": definitions}
    return json.dumps(schema, sort_keys=True, separators=(",", ":"))


def _define(message: Any, definitions: dict[str, Any]) -> None:
    if message.full_name in definitions:
        return
    properties: dict[str, Any] = {}
    definitions[message.full_name] = {"type": "object", "properties": properties}
    for field in message.fields:
        one = {"type": _TYPES[field.type]}
        if field.message_type is not None:
            _define(field.message_type, definitions)
            one = {"$ref": f"#/$defs/{field.message_type.full_name}"}
        properties[str(field.number)] = {"type": "array", "items": one} if is_repeated(field) else one


def is_repeated(field: Any) -> bool:
    """Protobuf before 6.31 says it in another way, which later ones lack."""
    repeated: bool = field.is_repeated if hasattr(field, "is_repeated") else field.label == field.LABEL_REPEATED
    return repeated
