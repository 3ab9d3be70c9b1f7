"""GrainMethod: one method of a contract, as both sides of a call know it.

Everything that depends on types is worked out once, when the method is compiled; a call only uses it. Each method has
small message classes of its own, for calls and for answers. So the link's table of type names carries the method, and a
call on the wire is nothing but its arguments.

How a call holds its arguments depends on what caller and grain may do with them:

* `SharedCall`: values that neither side can change (`codec` says which). Both sides use the same objects.
* `BytesCall`: encoded values, because the caller may change them, or is in another process. They are decoded in the
  grain's turn.
* `DecodedCall`: large ones, which were decoded in parts before it, so that other tasks could run meanwhile.

Answers work the same way in the other direction. The most common ones, single immutable values, need no message around
them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from hashlib import sha256
from typing import TYPE_CHECKING, Any, ClassVar, Final, Protocol, TypeVar
from weakref import WeakSet

import msgspec

from dbgrains.errors import ActorFailedError, CallCycleError, DbgrainsError, MessageError, Outcome, SerializationError
from dbgrains.grains.reentrancy import TurnMode
from dbgrains.model.contract import MethodShape

if TYPE_CHECKING:
    from dbgrains.remote.serializer import Serializers

S = TypeVar("S", bound=msgspec.Struct)

DECODED_AHEAD_MAX: Final = 4
"""Large calls of one method that wait for their turn with decoded arguments. These take some ten times the memory of
their bytes, so further calls wait as bytes."""


class CallMessage:
    """A call of one method. Each method has subclasses of its own, of each of the three classes below.

    Calls and answers are msgspec Structs, because no other object is made as fast.
    """

    __slots__ = ()
    method: GrainMethod

    def digest(self, as_sent: str | None = None) -> tuple[bytes, bytes | str] | None:
        """Digests of the arguments, to tell calls with one idempotency key apart. None if they can't be encoded.

        One is of their values. The other is of what the caller has sent: reading that may draw a new id each time.
        """
        arguments = self.method.arguments
        try:
            payload = self.method.payload_of(self)
            return sha256(arguments.in_order(payload)).digest(), as_sent or sha256(payload).digest()
        except MessageError:
            return None  # the caller is told by the turn


class SharedCall(CallMessage, msgspec.Struct, frozen=True, eq=False):
    """A call whose arguments both sides share. They are the fields of a subclass, one per number of arguments."""

    never_changes: ClassVar[bool] = True
    """True if the message may be encoded at any time later."""

    def __repr__(self) -> str:
        return f"{self.method.full_name}({', '.join(map(repr, msgspec.structs.astuple(self)))})"


class BytesCall(CallMessage, msgspec.Struct, frozen=True, eq=False):
    """A call with encoded arguments."""

    payload: bytes

    @classmethod
    async def decode_in_parts(cls, payload: bytes) -> CallMessage:
        """The call that `cls(payload)` is, with large arguments decoded already."""
        return await cls.method.decoded(payload) or cls(payload)

    def __repr__(self) -> str:
        return f"{self.method.full_name}({len(self.payload)} bytes)"


class DecodedCall(CallMessage, msgspec.Struct, eq=False, weakref=True):
    """A call whose arguments were large and decoded before its turn."""

    payload: bytes
    arguments: tuple[Any, ...] | None
    """None once the grain has got them: it may change them."""

    def __repr__(self) -> str:
        return f"{self.method.full_name}({len(self.payload)} bytes)"


class ReplyMessage:
    """The answer to a call of one method, unless the answer is a bare value."""

    __slots__ = ()
    method: GrainMethod


class SharedReply(ReplyMessage, msgspec.Struct, frozen=True, eq=False):
    """An answer that both sides share."""

    value: Any

    def __repr__(self) -> str:
        return f"answer of {self.method.full_name}"


class BytesReply(ReplyMessage, msgspec.Struct, frozen=True, eq=False):
    """An encoded answer. Empty when the method returns nothing."""

    payload: bytes

    @classmethod
    async def decode_in_parts(cls, payload: bytes) -> ReplyMessage:
        """The answer that `cls(payload)` is, with a large value decoded already."""
        return await cls.method.decoded_reply(payload) or cls(payload)

    def __repr__(self) -> str:
        return f"answer of {self.method.full_name}"


class ArgumentCodec(Protocol):
    """Encodes and decodes the arguments of one method. Errors are SerializationErrors that name the argument."""

    @property
    def required_count(self) -> int:
        """Arguments that are always sent."""
        ...

    def pack(self, args: tuple[Any, ...]) -> bytes: ...

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[tuple[Any, ...]]] | None:
        """Decodes large arguments with rounds of the event loop in between. It may raise anything for values that the
        `invoker` decodes. None when that is never needed."""
        ...

    def check(self, payload: bytes) -> None:
        """SerializationError when these bytes, which `pack` has made, are no arguments of the method."""
        ...

    def in_order(self, payload: bytes) -> bytes:
        """Return the same bytes for equal arguments, whatever order their sets and dicts had."""
        ...

    def by_position(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """`function`, changed to take its keyword-only parameters by position."""
        ...

    def invoker(self, function: Callable[..., Any]) -> Callable[[object, BytesCall], Any]:
        """A function `invoke(grain, call)` that decodes a `BytesCall` and calls `function(grain, *arguments)`.

        InvalidValue when the bytes are no arguments of the method.
        """
        ...


class ResultCodec(Protocol):
    """Encodes and decodes one value: a result, or an item of a stream."""

    @property
    def refers(self) -> bool:
        """True if the value may hold references to grains. They call in the name of the code that unpacks it."""
        ...

    @property
    def decode_in_parts(self) -> Callable[[bytes], Awaitable[Any]] | None:
        """Decodes a large value in parts, so that the event loop does other work in between."""
        ...

    def pack(self, value: Any) -> bytes: ...

    def unpack(self, payload: bytes) -> Any: ...


class InvalidValue(Exception):
    """Raised for wrong arguments and results of a method. The caller gets `error` itself, not a GrainError."""

    def __init__(self, error: DbgrainsError) -> None:
        super().__init__(str(error))
        self.error = error


class GrainMethod:
    """A compiled method of a kind. `name` is its name between processes, `attribute` in Python."""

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
        self.arguments = arguments
        self.result = result
        """None when the method returns nothing."""
        self.is_internal = is_internal
        """True if only code of the cluster may call it, and no web client."""
        self.shape = shape
        self.mode = mode
        self.oneway = oneway
        self.is_stream = is_stream
        self.repeatable = repeatable
        """True if running the method twice does no harm. Then a call is sent again even when it may have run."""
        self.timeout_s = timeout_s
        """Timeout of calls that set none; None: the configured one."""
        self.bare_results: Final = bare_results
        """Classes whose values are the answer, with no message around them."""
        self._may_be_shared = may_be_shared
        """Tells whether caller and grain may share a result; None: never."""
        self.shared_calls: Final[Mapping[int, type[SharedCall]]] = {
            count: self._own(SharedCall, count) for count in shared_counts
        }
        """The classes of calls with shared arguments, by their number. The fields are `a0`, `a1` and so on."""
        self.bytes_call: Final = self._own(BytesCall)
        self.decoded_call: Final = None if arguments.decode_in_parts is None else self._own(DecodedCall)
        """The class of calls whose large arguments were decoded in parts; None when the method has none."""
        self.decoded_ahead: Final = WeakSet[DecodedCall]()
        """Such calls, while they wait for their turn."""
        self._shared_reply: Final = self._own(SharedReply)
        self._bytes_reply: Final = self._own(BytesReply)
        self.accepted: Final = self._bytes_reply(b"")
        """The answer without a value: the method returns nothing, or a one-way call was accepted."""
        self.no_arguments: Final = self.shared_calls[0]() if 0 in self.shared_calls else None
        """The call without arguments; None when the method needs some."""

    def _own(self, base: type[S], fields_count: int = 0) -> type[S]:
        """Make a message class for this method alone, with `fields_count` more fields.

        It is named as the method, because errors and logs name messages by their class.
        """
        fields = [(f"a{number}", Any) for number in range(fields_count)]
        return msgspec.defstruct(  # type: ignore[return-value]
            self.attribute, fields, bases=(base,), namespace={"method": self}, module=self.kind
        )

    def of(self, identity: str) -> str:
        """The method of one grain, as errors name it: `cart/'ada'.add`."""
        return f"{self.kind}/{identity:.80}.{self.attribute}"

    def name_in(self, error: DbgrainsError, identity: str) -> None:
        """Begin the text of an error of a call with the method that was called, unless the text names it already.

        An error that a method has raised keeps its own text.
        """
        text, called = str(error), self.of(identity)
        if isinstance(error, ActorFailedError | CallCycleError) or called in text or text.startswith(self.full_name):
            return
        about = "the answer of " if isinstance(error, MessageError) and error.outcome is Outcome.RAN else ""
        verb = " got" if text.startswith("no response") else ":"
        error.args = (f"{about}{called}{verb} {text}", *error.args[1:])

    # --- the caller's side --------------------------------------------------------------------------------

    def call(self, args: tuple[Any, ...]) -> CallMessage:
        """A call with `args` encoded. SerializationError when they are no arguments of the method."""
        if not args and self.no_arguments is not None:
            return self.no_arguments
        return self._call_with(self.arguments.pack(args))

    def _call_with(self, payload: bytes) -> CallMessage:
        if self.oneway:  # the caller is told nothing later
            self.arguments.check(payload)
        return self.bytes_call(payload)

    def value(self, reply: Any) -> Any:
        """Read from an answer what the method returned."""
        if reply is self.accepted:
            return None
        cls = reply.__class__
        if cls in self.bare_results:
            return reply
        if cls is self._shared_reply:
            return reply.value
        if cls is not self._bytes_reply:
            raise SerializationError(
                f"{self.full_name} was answered with {cls.__name__}: caller and grain have different contracts",
                outcome=Outcome.RAN,
            )
        if self.result is None:
            return None
        try:
            return self.result.unpack(reply.payload)
        except MessageError as error:
            error.outcome = Outcome.RAN
            raise

    def call_of(self, other: CallMessage) -> CallMessage:
        """`other`, a call of the same method by another class for this kind, as a call of this one."""
        return self._call_with(other.method.payload_of(other))

    def payload_of(self, call: CallMessage) -> bytes:
        return self._pack_shared_call(call) if isinstance(call, SharedCall) else call.payload  # type: ignore[attr-defined]

    def reply_of(self, known: GrainMethod, reply: Any) -> Any:
        """The answer of `known`, the same method of another class for this kind, as an answer of this one."""
        if reply is known.accepted or self.result is None:
            return self.accepted
        cls = reply.__class__
        if cls in self.bare_results or self.is_stream:
            return reply
        if cls is known._bytes_reply:
            return self._bytes_reply(reply.payload)
        return self._bytes_reply(self.result.pack(reply.value if cls is known._shared_reply else reply))

    def reads(self, call: CallMessage) -> bool:
        """True if the arguments of a call of this method are valid for the class that this process knows."""
        try:
            self.arguments.check(self.payload_of(call))
        except MessageError:
            return False
        return True

    # --- the grain's side ---------------------------------------------------------------------------------

    def refusal(self, call: CallMessage) -> MessageError | None:
        """The error for a call whose bytes are no arguments of the method; None for any other."""
        try:
            if isinstance(call, BytesCall):
                self.arguments.check(call.payload)
        except Exception as error:  # noqa: BLE001  what else a user's class raises is a failure of the turn
            return error if isinstance(error, MessageError) else None
        return None

    def invokers(self, function: Callable[..., Any]) -> Iterator[tuple[type[CallMessage], Callable[[Any, Any], Any]]]:
        """Yield for each call class an `invoke(grain, call)`, which calls `function(grain, ...)` with the arguments.

        InvalidValue when they are no arguments of the method.
        """
        function = self.arguments.by_position(function)
        invoke_with_bytes = self.arguments.invoker(function)
        yield self.bytes_call, invoke_with_bytes
        if self.decoded_call is not None:
            yield self.decoded_call, self._invoker_of_decoded(function, invoke_with_bytes)
        for count, shared_call in self.shared_calls.items():
            args = "".join(f", call.a{number}" for number in range(count))
            # Written out, because a `*` takes the interpreter longer.
            yield shared_call, eval(f"lambda grain, call: function(grain{args})", {"function": function})

    def _invoker_of_decoded(
        self, function: Callable[..., Any], invoke_with_bytes: Callable[[object, Any], Any]
    ) -> Callable[[object, DecodedCall], Any]:
        def invoke(grain: object, call: DecodedCall) -> Any:
            arguments, call.arguments = call.arguments, None
            self.decoded_ahead.discard(call)
            return invoke_with_bytes(grain, call) if arguments is None else function(grain, *arguments)

        return invoke

    def reply(self, value: Any) -> Any:
        """Make the answer for a returned `value`. InvalidValue when it is no result of this method."""
        cls = value.__class__
        if cls in self.bare_results and (cls is not int or value.bit_length() < 64):  # a larger one can't travel bare
            return value
        result = self.result
        if result is None:
            if value is None:
                return self.accepted
            raise InvalidValue(
                SerializationError(
                    f"{self.full_name} returned {type(value).__qualname__}, and its annotation says None",
                    outcome=Outcome.RAN,
                )
            )
        if self._may_be_shared is not None and self._may_be_shared(value):
            return self._shared_reply(value)
        try:
            return self._bytes_reply(result.pack(value))
        except MessageError as error:
            error.outcome = Outcome.RAN
            raise InvalidValue(error) from error

    # --- the wire -----------------------------------------------------------------------------------------

    def register(self, serializers: Serializers) -> None:
        """Register the messages of the method, so that calls and answers can be sent to other processes."""
        name = f"{self.kind}/{self.name}"
        calls: dict[type, Callable[[Any], bytes]] = {
            self.bytes_call: _payload_of,
            **({} if self.decoded_call is None else {self.decoded_call: _payload_of}),
            **dict.fromkeys(self.shared_calls.values(), self._pack_shared_call),
        }
        serializers.register_call(name, calls, self.bytes_call)
        if not self.is_stream:
            replies: dict[type, Callable[[Any], bytes]] = {
                self._shared_reply: self._pack_shared_reply,
                self._bytes_reply: _payload_of,
            }
            serializers.register_call(f"{name}:reply", replies, self._bytes_reply)

    async def decoded(self, payload: bytes) -> DecodedCall | None:
        """Decode the arguments of a large call in parts. None when the grain's turn has to decode them."""
        decode = self.arguments.decode_in_parts
        if decode is None or self.decoded_call is None or len(self.decoded_ahead) >= DECODED_AHEAD_MAX:
            return None
        try:
            arguments = await decode(payload)
        except Exception:  # noqa: BLE001  decoded again in the turn, for an error that says what is wrong
            return None
        call = self.decoded_call(payload, arguments)
        self.decoded_ahead.add(call)
        return call

    async def decoded_reply(self, payload: bytes) -> SharedReply | None:
        """Decode a large answer in parts. None when the caller has to decode it."""
        decode = None if self.result is None else self.result.decode_in_parts
        if decode is None:
            return None
        try:
            return self._shared_reply(await decode(payload))
        except Exception:  # noqa: BLE001  decoded again by the caller, likewise
            return None

    def _pack_shared_call(self, message: SharedCall) -> bytes:
        return self.arguments.pack(msgspec.structs.astuple(message))

    def _pack_shared_reply(self, reply: SharedReply) -> bytes:
        assert self.result is not None
        return self.result.pack(reply.value)

    def __repr__(self) -> str:
        return f"GrainMethod({self.full_name})"


def _payload_of(message: BytesCall | DecodedCall | BytesReply) -> bytes:
    return message.payload
