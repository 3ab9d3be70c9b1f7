"""One method of a contract, with the messages that carry its calls and replies.

Everything that depends on types is computed once, in the constructor of `GrainMethod`. Each method has its own message
classes, so the link's table of type names identifies the method, and a call on the wire is only its arguments.

* `SharedCall` holds immutable values, which a local caller and its grain share (`codec` decides which).
* `BytesCall` holds encoded arguments, which are decoded in the grain's turn.
* `DecodedCall` holds large arguments that were decoded incrementally beforehand, to keep the event loop responsive.

Replies work the same way. The most common ones, single immutable values, are sent without a wrapping message.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import Any, ClassVar, Final, Protocol
from weakref import WeakSet

import msgspec

from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import (
    ActorFailedError,
    CallCycleError,
    DbgrainsError,
    MessageError,
    Outcome,
    RequestTimeoutError,
    SerializationError,
)
from dbgrains.model.contract import MethodShape
lazy from dbgrains.remote.serializer import Serializers

_NO_ROLLBACK: Final = "The method has run. If it is transactional, its transaction has committed"
"""Ends the error for an invalid result, which a caller could mistake for a rollback."""

GROUP_COMMIT: Final = "__dbgrains_group_commit__"
"""An attribute of a `@group_commit` method. Its value is the class of the method's transaction."""

ACROSS: Final = "__dbgrains_across__"
"""An attribute of a method with `across=True`. Its value is the class of the method's transaction."""

IS_TRANSACTION: Final = "__dbgrains_transaction__"
"""An attribute of `@transaction` methods."""

DECODED_AHEAD_MAX: Final = 4
"""Queued large calls per method whose arguments are already decoded. Those take about ten times the memory of their
bytes, so further calls stay encoded.
"""


class CallMessage:
    """A call of one method. Each method has its own subclass of each of the three classes below.

    Calls and replies are msgspec Structs, because they are the fastest objects to construct.
    """

    __slots__ = ()
    method: GrainMethod

    def digest(self, as_sent: str | None = None) -> tuple[bytes | str, ...] | None:
        """Digests of the arguments, to detect a reused idempotency key. None if the arguments cannot be encoded.

        The first is of the decoded values. The second is of the bytes as sent, because decoding may generate a new
        default, such as a random ID, each time. The third, if there is one, is the stable digest.
        """
        try:
            payload = self.method.payload_of(self)
        except MessageError:
            return None  # the turn reports the error
        in_order, stable = self.method.arguments.normalized(payload, ignores_generated=True)
        digests = sha256(in_order).digest(), as_sent or sha256(payload).digest()
        return (*digests, stable) if stable else digests


class SharedCall(CallMessage, msgspec.Struct, frozen=True, eq=False):
    """A call with shared arguments. They are the fields of a subclass, of which there is one per argument count."""

    never_changes: ClassVar[bool] = True
    """The message is immutable, so it may be encoded later."""

    def __repr__(self) -> str:
        return f"{self.method.full_name}({', '.join(map(repr, msgspec.structs.astuple(self)))})"


class BytesCall(CallMessage, msgspec.Struct, frozen=True, eq=False):
    """A call with encoded arguments."""

    payload: bytes

    @classmethod
    async def decode_in_parts(cls, payload: bytes) -> CallMessage:
        """Like `cls(payload)`, but decodes large arguments incrementally."""
        return await cls.method.decoded(payload) or cls(payload)

    def __repr__(self) -> str:
        return f"{self.method.full_name}({len(self.payload)} bytes)"


class DecodedCall(CallMessage, msgspec.Struct, eq=False, weakref=True):
    """A call whose large arguments were decoded before its turn."""

    payload: bytes
    arguments: tuple[Any, ...] | None
    """None once the grain has received them, because it may mutate them."""

    def __repr__(self) -> str:
        return f"{self.method.full_name}({len(self.payload)} bytes)"


class ReplyMessage:
    """The reply of one method, unless it is a bare value."""

    __slots__ = ()
    method: GrainMethod


class SharedReply(ReplyMessage, msgspec.Struct, frozen=True, eq=False):
    """A reply whose immutable value the grain and a local caller share."""

    value: Any

    def __repr__(self) -> str:
        return f"answer of {self.method.full_name}"


class BytesReply(ReplyMessage, msgspec.Struct, frozen=True, eq=False):
    """An encoded reply. Empty if the method returns nothing."""

    payload: bytes

    @classmethod
    async def decode_in_parts(cls, payload: bytes) -> ReplyMessage:
        """Like `cls(payload)`, but decodes a large value incrementally."""
        return await cls.method.decoded_reply(payload) or cls(payload)

    def __repr__(self) -> str:
        return f"answer of {self.method.full_name}"


class ArgumentCodec(Protocol):
    """Encodes and decodes the arguments of one method. Errors are SerializationErrors that name the argument."""

    @property
    def required_count(self) -> int:
        """Arguments that are always sent."""
        ...

    def pack(self, args: tuple[object, ...]) -> bytes: ...

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[tuple[object, ...]]] | None:
        """Decodes large arguments incrementally; None if never needed. On an error, `invoker` is the fallback."""
        ...

    def check(self, payload: bytes) -> None:
        """Raise SerializationError if the payload is not valid arguments of the method."""
        ...

    def normalized(self, payload: bytes, *, ignores_generated: bool = False) -> tuple[bytes, bytes]:
        """The payload with its sets and dicts sorted, and its `serialization/stable_digest`, which may be empty."""
        ...

    def by_position(self, function: Callable[..., object]) -> Callable[..., object]:
        """Wrap `function`, so that it takes its keyword-only parameters by position."""
        ...

    def invoker(self, function: Callable[..., object]) -> Callable[[object, BytesCall], object]:
        """Return `invoke(grain, call)`, which decodes a `BytesCall` and calls `function(grain, *arguments)`.

        `invoke` raises InvalidValue for invalid arguments.
        """
        ...


class ResultCodec(Protocol):
    """Encodes and decodes one value: a result, or an item of a stream."""

    @property
    def has_references(self) -> bool:
        """True if the value may contain grain references. They call on behalf of the code that unpacks it."""
        ...

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[object]] | None:
        """Decodes a large value incrementally, yielding to the event loop."""
        ...

    def pack(self, value: object) -> bytes: ...

    def unpack(self, payload: bytes) -> Any: ...


class InvalidValue(Exception):
    """Invalid arguments or an invalid result. The caller gets `error` itself, not a GrainError."""

    def __init__(self, error: DbgrainsError) -> None:
        super().__init__(str(error))
        self.error = error


class GrainMethod:
    """One method of a kind. `name` is its name on the wire, and `attribute` its name in Python. Each method has its own
    message classes. A *bytes* call or reply holds encoded values. A *shared* one holds immutable values, which a local
    caller and its grain use without a copy. A *decoded* call holds large arguments both encoded and already decoded.
    """

    def __init__(
        self,
        kind: str,
        name: str,
        attribute: str,
        *,
        arguments: ArgumentCodec,
        result: ResultCodec | None,
        shape: Callable[[], MethodShape],
        mode: TurnMode = TurnMode.EXCLUSIVE,
        oneway: bool = False,
        is_stream: bool = False,
        repeatable: bool = False,
        timeout_s: float | None = None,
        shared_counts: Iterable[int] = (),
        bare_results: frozenset[type] = frozenset(),
        may_be_shared: Callable[[Any], bool] | None = None,
        is_internal: bool = False,
    ) -> None:
        self.kind = kind
        self.name = name
        self.attribute = attribute
        self.full_name: Final = f"{kind}.{name}"
        """The kind and the method, as in `cart.add`."""
        self.arguments = arguments
        self.result = result
        """None when the method returns nothing."""
        self.is_internal = is_internal
        """True if the HTTP gateway hides it."""
        self.shape = shape
        self.mode = mode
        self.oneway = oneway
        self.is_stream = is_stream
        self.repeatable = repeatable
        """True if a call may be retried although it may already have run."""
        self.timeout_s = timeout_s
        """The default timeout of calls; None uses the cluster's."""
        self.bare_results: Final = bare_results
        """The result types that are sent without a wrapping message."""
        self._may_be_shared = may_be_shared
        """True if a local caller may share a result; None if it never may."""
        self.shared_calls: Final[Mapping[int, type[SharedCall]]] = {
            count: self._message_class(SharedCall, count) for count in shared_counts
        }
        """The classes of calls with shared arguments, by argument count. The fields are `a0`, `a1` and so on."""
        self.bytes_call: Final = self._message_class(BytesCall)
        self.decoded_call: Final = None if arguments.decode_in_parts is None else self._message_class(DecodedCall)
        """None if the method's arguments are never decoded incrementally."""
        self.decoded_ahead: Final = WeakSet[DecodedCall]()
        """The queued instances of `decoded_call`."""
        self.shared_reply: Final = self._message_class(SharedReply)
        self.bytes_reply: Final = self._message_class(BytesReply)
        self.accepted: Final = self.bytes_reply(b"")
        """The empty reply: the method returns nothing, or a one-way call was accepted."""
        self.no_arguments: Final = self.shared_calls[0]() if 0 in self.shared_calls else None
        """The call without arguments; None when the method needs some."""

    def _message_class[S: msgspec.Struct](self, base: type[S], fields_count: int = 0) -> type[S]:
        """Create a message class for this method. It has the method's name, which then appears in errors and logs."""
        fields = [(f"a{number}", Any) for number in range(fields_count)]
        return msgspec.defstruct(  # type: ignore[return-value]
            self.attribute, fields, bases=(base,), namespace={"method": self}, module=self.kind
        )

    def of(self, identity: str) -> str:
        """The method of one grain, as errors name it: `cart/ada.add`."""
        return f"{self.kind}/{identity:.80}.{self.attribute}"

    def name_in(self, error: DbgrainsError, identity: str) -> None:
        """Prefix the message of a call's error with the method, unless it is there already or the method raised it."""
        text, called = str(error), self.of(identity)
        if isinstance(error, ActorFailedError | CallCycleError) or called in text or text.startswith(self.full_name):
            return
        about = "the answer of " if isinstance(error, MessageError) and error.outcome is Outcome.RAN else ""
        verb = " got" if isinstance(error, RequestTimeoutError) and error.outcome is Outcome.MAY_HAVE_RUN else ":"
        error.args = (f"{about}{called}{verb} {text}", *error.args[1:])

    # --- the caller's side --------------------------------------------------------------------------------

    def call(self, args: tuple[object, ...]) -> CallMessage:
        """Encode a call. Raises SerializationError for invalid arguments."""
        if not args and self.no_arguments is not None:
            return self.no_arguments
        return self._call_with(self.arguments.pack(args))

    def _call_with(self, payload: bytes) -> CallMessage:
        if self.oneway:  # the caller would not get a later error
            self.arguments.check(payload)
        return self.bytes_call(payload)

    def value(self, reply: Any) -> Any:
        """Decode the return value from a reply."""
        if reply is self.accepted:
            return None
        cls = type(reply)
        if cls in self.bare_results:
            return reply
        if cls is self.shared_reply:
            return reply.value
        if cls is not self.bytes_reply:
            raise SerializationError(
                f"{self.full_name} was answered with {cls.__name__}: caller and grain have different contracts",
                outcome=Outcome.RAN,
            )
        if self.result is None:
            return None
        try:
            return self.result.unpack(reply.payload)
        except MessageError as error:
            _mark_as_invalid_result(error)
            raise

    def call_of(self, other: CallMessage) -> CallMessage:
        """Convert a call that another class of the same kind has encoded."""
        return self._call_with(other.method.payload_of(other))

    def payload_of(self, call: CallMessage) -> bytes:
        return self._pack_shared_call(call) if isinstance(call, SharedCall) else call.payload  # type: ignore[attr-defined]

    def reply_of(self, known: GrainMethod, reply: Any) -> Any:
        """Convert the reply of `known`, the same method in another class of the same kind."""
        if reply is known.accepted or self.result is None:
            return self.accepted
        cls = type(reply)
        if cls in self.bare_results or self.is_stream:
            return reply
        if cls is known.bytes_reply:
            return self.bytes_reply(reply.payload)
        return self.bytes_reply(self.result.pack(reply.value if cls is known.shared_reply else reply))

    def reads(self, call: CallMessage) -> bool:
        """True if the call's arguments are valid for this process's version of the class."""
        try:
            self.arguments.check(self.payload_of(call))
        except MessageError:
            return False
        return True

    # --- the grain's side ---------------------------------------------------------------------------------

    def rejection(self, call: CallMessage) -> MessageError | None:
        """The error for a call with invalid arguments, or None."""
        try:
            if isinstance(call, BytesCall):
                self.arguments.check(call.payload)
        except Exception as error:  # noqa: BLE001  the turn reports other errors of a user's class
            return error if isinstance(error, MessageError) else None
        return None

    def invokers(
        self, function: Callable[..., object]
    ) -> Iterator[tuple[type[CallMessage], Callable[[Any, Any], Any]]]:
        """Yield each call class with its `invoke(grain, call)`, which calls `function(grain, *arguments)`.

        `invoke` raises InvalidValue for invalid arguments.
        """
        function = self.arguments.by_position(function)
        invoke_with_bytes = self.arguments.invoker(function)
        yield self.bytes_call, invoke_with_bytes
        if self.decoded_call is not None:
            yield self.decoded_call, self._invoker_of_decoded(function, invoke_with_bytes)
        for count, shared_call in self.shared_calls.items():
            args = "".join(f", call.a{number}" for number in range(count))
            # Generated, because argument unpacking with `*` is slower.
            yield shared_call, eval(f"lambda grain, call: function(grain{args})", {"function": function})

    def _invoker_of_decoded(
        self, function: Callable[..., object], invoke_with_bytes: Callable[[object, Any], Any]
    ) -> Callable[[object, DecodedCall], object]:
        def invoke(grain: object, call: DecodedCall) -> object:
            arguments, call.arguments = call.arguments, None
            self.decoded_ahead.discard(call)
            return invoke_with_bytes(grain, call) if arguments is None else function(grain, *arguments)

        return invoke

    def replayed_reply(self, value: object, reencoded: bytes, original: bytes) -> object:
        """Like `reply`, for a stored result. Its `original` bytes are sent, unless a decorator has changed the value.

        Decoding can lose the marks that hide secrets from web clients, so `reencoded` might reveal one.
        """
        reply = self.reply(value)
        return self.bytes_reply(original) if isinstance(reply, BytesReply) and reply.payload == reencoded else reply

    def reply(self, value: Any) -> Any:
        """Encode a return value. Raises InvalidValue if it does not match the method's annotation."""
        cls = type(value)
        if cls in self.bare_results and (cls is not int or value.bit_length() < 64):  # msgpack has no larger integers
            return value
        result = self.result
        if result is None:
            if value is None:
                return self.accepted
            raise InvalidValue(
                SerializationError(
                    f"{self.full_name} returned {type(value).__qualname__}, but is annotated to return None. "
                    f"{_NO_ROLLBACK}",
                    outcome=Outcome.RAN,
                )
            )
        if self._may_be_shared is not None and self._may_be_shared(value):
            return self.shared_reply(value)
        try:
            return self.bytes_reply(result.pack(value))
        except MessageError as error:
            _mark_as_invalid_result(error)
            raise InvalidValue(error) from error

    # --- the wire -----------------------------------------------------------------------------------------

    def register(self, serializers: Serializers) -> None:
        """Register the method's messages, so that they can be sent to other processes.

        Each class gets a function that returns its payload. All call classes have the same name on the wire, so the
        receiver decodes any of them as a bytes call. Replies work the same way.
        """
        name = f"{self.kind}/{self.name}"
        calls: dict[type, Callable[[Any], bytes]] = {self.bytes_call: _payload_of}
        if self.decoded_call is not None:
            calls[self.decoded_call] = _payload_of
        for argument_count, cls in self.shared_calls.items():
            calls[cls] = self._pack_shared_call if argument_count else _no_payload
        serializers.register_call(name, calls, self.bytes_call)
        if not self.is_stream:
            replies: dict[type, Callable[[Any], bytes]] = {
                self.shared_reply: self._pack_shared_reply,
                self.bytes_reply: _payload_of,
            }
            serializers.register_call(f"{name}:reply", replies, self.bytes_reply)

    async def decoded(self, payload: bytes) -> DecodedCall | None:
        """Decode a large call incrementally. None leaves the decoding to the grain's turn."""
        decode = self.arguments.decode_in_parts
        if decode is None or self.decoded_call is None or len(self.decoded_ahead) >= DECODED_AHEAD_MAX:
            return None
        try:
            arguments = await decode(payload)
        except Exception:  # noqa: BLE001  the turn decodes it again, for a better error
            return None
        call = self.decoded_call(payload, arguments)
        self.decoded_ahead.add(call)
        return call

    async def decoded_reply(self, payload: bytes) -> SharedReply | None:
        """Decode a large reply incrementally. None leaves the decoding to the caller."""
        decode = None if self.result is None else self.result.decode_in_parts
        if decode is None:
            return None
        try:
            return self.shared_reply(await decode(payload))
        except Exception:  # noqa: BLE001  the caller decodes it again, for a better error
            return None

    def _pack_shared_call(self, message: SharedCall) -> bytes:
        return self.arguments.pack(msgspec.structs.astuple(message))

    def _pack_shared_reply(self, reply: SharedReply) -> bytes:
        assert self.result is not None
        return self.result.pack(reply.value)


def _mark_as_invalid_result(error: MessageError) -> None:
    error.outcome = Outcome.RAN
    error.args = (f"{error}. {_NO_ROLLBACK}",)


def _no_payload(message: SharedCall) -> bytes:
    return b""


def _payload_of(message: BytesCall | DecodedCall | BytesReply) -> bytes:
    return message.payload
