"""Idempotency keys: an activation runs each key once, and repeats the answer.

A caller that does not know whether its request ran may send it again with the same key. The activation then repeats the
first answer, or lets the second request wait for the run that is still going on. Errors are remembered as well, except
those that say that the request was not started, or with which the method asks for another attempt.

A key stands for one call with its arguments. Another call with the same key is refused: its caller would take the first
answer for its own. So is another message that is sent or published with the key, unless it comes from a producer: that
leaves out the messages that were withdrawn when it publishes a batch again.

The memory is bounded by count, size and time, and ends with the activation. State that must survive an activation
belongs into fenced storage.

Of a key that begins with `WHILE_RUNNING` no answer is remembered: only requests that come during the run share it.
"""

from __future__ import annotations

import asyncio
import re
from array import array
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, MutableMapping, Sequence
from enum import Enum
from functools import lru_cache, partial
from hashlib import sha256
from math import inf
from types import BuiltinMethodType, MappingProxyType, MethodType
from typing import Any, Final, TypeAlias, cast
from weakref import WeakValueDictionary

import msgspec

from dbgrains.actor.future import Future
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, comes_from_a_turn, has_changed_nothing
from dbgrains.errors import DbgrainsError, FencedError, GrainError, NoReplyError, Outcome, OverloadedError, RequestError
from dbgrains.logger import get_logger
from dbgrains.remote.serializer import Serializers
from dbgrains.serialization.annotations import field_names
from dbgrains.serialization.message_copy import FIXED, copied
from dbgrains.serialization.plain import exact
from dbgrains.serialization.pydantic_api import is_model
from dbgrains.serialization.tree import dump

log = get_logger(__name__)

DIGEST_HEADER: Final = "dbgrains-idempotency-digest"
"""Header with a digest of messages, or of the body of a web request, to tell those with the same key apart."""

ANSWERS_BYTES_MAX: Final = 8 * 1024 * 1024
"""Size of the answers that an activation remembers. Of older ones it knows only that the call has run."""

WHILE_RUNNING: Final = "dbgrains-while-running "

Digest: TypeAlias = tuple[bytes, bytes | str] | str | None
"""Two for a call of a method, of which one must match: see `CallMessage.digest`. None matches each."""


class IdempotencyCache:
    """Runs of one activation by idempotency key."""

    __slots__ = (
        "_bytes", "_call_later", "_count_max", "_ended", "_forgotten_until", "_now", "_overdue", "_running", "_timer",
        "copy", "is_closed", "new_future", "ttl_s",
    )  # fmt: skip

    def __init__(
        self,
        count_max: int,
        ttl_s: float,
        now: Callable[[], float],
        call_later: Callable[[float, Callable[[], None]], asyncio.TimerHandle],
        new_future: Callable[[], Future],
        copy: Callable[[object], object] = copied,
    ) -> None:
        self.copy = copy
        """Copies an answer, also one that only a codec of the application can copy."""
        self.new_future = new_future
        self._count_max = count_max
        self.ttl_s = ttl_s
        self._now = now
        self._call_later = call_later
        self._timer: asyncio.TimerHandle | None = None
        self._running: dict[str, _Run] = {}
        self._overdue: MutableMapping[str, _Run] = {}
        """Runs that take no room any more. Each is known for as long as some code has it, and so may still answer."""
        self._ended: dict[str, _Run] = {}
        """Requests that were answered, in the order in which they have ended."""
        self._forgotten_until = -inf
        """End time of the newest run that was forgotten."""
        self._bytes = 0
        self.is_closed = False

    def enter(
        self,
        key: str,
        sender: ReplyTo,
        deadline: float | None = None,
        digest: Digest = None,
        queued_count: int = 0,
        unsure_since: float = inf,
        *,
        has_lease: bool = False,
    ) -> ReplyTo | None:
        """Return the receiver for the answer of a new run; None if no run is needed.

        None: `sender` was answered, or waits for a run that is going on. The caller posts a new run without a deadline,
        because later requests with the same key may wait longer. The run is `abandoned` when the deadlines of all its
        callers have passed, and then need not start. `digest` is that of the call with its arguments.

        `queued_count` messages wait for the activation. They don't count as running: the mailbox and its line bound
        them, and keep their order.

        `unsure_since` is the time at which the call was made, if it may have run before. It is refused if its key may
        have been forgotten since: each run would push out the key of the next such call.

        `has_lease`: the activation may act. A remembered FencedError is final then, because no other one takes over.
        """
        self._forget_old()
        run = self._running.get(key) or self._ended.get(key) or self._overdue.get(key)
        if run is not None and key.startswith(WHILE_RUNNING) and run.drop_if_withdrawn():
            run = None  # a new run goes to the end of the mailbox, behind earlier calls that were sent again
        if run is not None:
            if _differ(digest, run.digest):
                sender.fail(_used_otherwise())
            elif has_lease and run.was_fenced:
                text = (
                    "this call has run while its grain had no lease, so its answer was withheld; it was not run again"
                )
                sender.fail(RequestError(text, outcome=Outcome.MAY_HAVE_RUN))
            else:
                run.join(sender, deadline)
            return None
        if unsure_since <= self._forgotten_until:
            text = (
                f"this call may have run before it was sent again, and its grain remembers only {self._count_max} keys "
                f"for {self.ttl_s:g} s (ClusterConfig.idempotency_count_max, idempotency_ttl_s); it was not run again"
            )
            sender.fail(RequestError(text, outcome=Outcome.MAY_HAVE_RUN))
            return None
        running_count = len(self._running) - queued_count
        if running_count >= self._count_max and not self._set_overdue_aside():
            sender.fail(OverloadedError(f"{running_count} requests with an idempotency key are running here already"))
            return None
        # Take over a run that an ended activation has left. To wrap it would add a layer with each activation.
        is_taken_over = type(sender) is _Run and sender.move_to(self, key)
        run = self._running[key] = cast("_Run", sender) if is_taken_over else _Run(self, key, sender, deadline, digest)
        return run

    def ended(self, run: _Run, *, is_remembered: bool) -> None:
        """Called by a run that has ended. One that is not remembered runs again with the next request."""
        if self._running.pop(run.key, None) is None:
            self._overdue.pop(run.key, None)
        if not is_remembered:
            return
        if len(self._ended) >= self._count_max:
            self._make_room()
        self._ended[run.key] = run
        self._bytes += run.size
        for old in self._ended.values():
            if self._bytes <= ANSWERS_BYTES_MAX:
                break
            self._bytes -= old.size
            old.forget_answer()
        if self._timer is None:
            self._timer = self._call_later(self.ttl_s, self._time_is_over)

    def forget(self, key: str) -> None:
        """Let a call with this key run: the last one was answered when it was accepted, and has not begun."""
        if (run := self._ended.pop(key, None)) is not None:
            self._bytes -= run.size

    def close(self) -> None:
        """Forget everything, because the activation has ended."""
        self.is_closed = True
        if self._timer is not None:
            self._timer.cancel()

    def now(self) -> float:
        return self._now()

    def __len__(self) -> int:
        return len(self._running) + len(self._ended)

    def _time_is_over(self) -> None:
        self._timer = None
        self._forget_old()
        if self._ended:
            left_s = next(iter(self._ended.values())).ended_at + self.ttl_s - self._now()
            self._timer = self._call_later(max(left_s, 0.01), self._time_is_over)

    def _forget_old(self) -> None:
        oldest_allowed = self._now() - self.ttl_s
        while self._ended and next(iter(self._ended.values())).ended_at <= oldest_allowed:
            self._make_room()

    def _set_overdue_aside(self) -> bool:
        """Free the room of runs for which no caller has waited for `ttl_s`: they may never end. False if none."""
        oldest_allowed = self._now() - self.ttl_s
        keys = [key for key, run in self._running.items() if run.asked_until <= oldest_allowed and run.abandoned]
        if keys and not self._overdue:
            self._overdue = WeakValueDictionary()  # only now, because it takes more memory than a dict
        for key in keys:
            self._overdue[key] = self._running.pop(key)
        return bool(keys)

    def _make_room(self) -> None:
        """Forget the run that has ended first."""
        run = self._ended.pop(next(iter(self._ended)))
        self._bytes -= run.size
        self._forgotten_until = run.ended_at


class _Run(ReplyTo):
    """One run, and the callers that wait for its answer."""

    __slots__ = (
        "_book", "_by_pid", "_error", "_has_begun", "_headers", "_is_dropped", "_is_known", "_reply", "_waiting",
        "asked_until", "digest", "ended_at", "key", "size",
    )  # fmt: skip

    def __init__(
        self, book: IdempotencyCache, key: str, sender: ReplyTo, deadline: float | None, digest: Digest
    ) -> None:
        self.key = key
        self.digest = digest
        self.size = 0
        """Bytes of the answer, as far as it has some."""
        self.ended_at = 0.0
        """0 while it is going on."""
        self.asked_until = deadline or book.now()
        """The last deadline of its callers."""
        self._book = book
        self._waiting = [(sender, deadline)]
        self._has_begun: bool | None = None
        """Has the meaning of `Future.has_begun`, and is passed on to all callers."""
        self._is_dropped = False
        """True if a new run has replaced this one. It may still be in the mailbox, and must not begin."""
        self._is_known = False
        """True if the receiver remembers the key itself."""
        self._reply: object = None
        self._headers: Headers | None = None
        self._error: DbgrainsError | None = None
        self._by_pid: Future | None = None
        """Takes an answer that is sent to `pid()`."""

    def move_to(self, book: IdempotencyCache, key: str) -> bool:
        """Become a run of the next activation, if this is the run of `key` that an ended one has left waiting."""
        if self.key != key or self.ended_at or not self._book.is_closed:
            return False
        self._book = book
        return True

    def drop_if_withdrawn(self) -> bool:
        """End this run if it waits for its turn, and no caller does any more. Returns whether it has."""
        if self._has_begun is not False or not self.abandoned:
            return False
        self._is_dropped = True
        self.fail(RequestError("the call was withdrawn, and has come again", outcome=Outcome.NOT_STARTED))
        return True

    def join(self, sender: ReplyTo, deadline: float | None) -> None:
        if not self.ended_at:
            self._waiting.append((sender, deadline))
            self.asked_until = max(self.asked_until, deadline or self._book.now())
            if self._has_begun is False:
                sender.queued()
            else:
                sender.begins()
        elif self._error is not None:
            sender.fail(self._error.again())
        else:
            sender.reply(self._book.copy(self._reply), self._headers)

    def reply(self, message: object, headers: Headers | None = None) -> None:
        if not self.ended_at:
            self._reply, self._headers, self.size = self._book.copy(message), headers, _size_of(message)
            for sender in self._end(is_remembered=True):
                sender.reply(self._book.copy(message), headers)

    def fail(self, error: DbgrainsError) -> None:
        if not self.ended_at:
            self._error = error
            # Only the method itself can ask for another attempt. After a lost lease it is unknown what the run did, and
            # the router would send the call again.
            for sender in self._end(is_remembered=not (has_changed_nothing(error) or self._is_known)):
                sender.fail(error.again())

    def knows_key(self) -> None:
        self._is_known = True

    def queued(self) -> None:
        if self._has_begun is None:
            self._has_begun = False
            for sender, _ in self._waiting:
                sender.queued()

    def begins(self) -> None:
        self._has_begun = True
        for sender, _ in self._waiting:
            sender.begins()

    def waits_again(self) -> None:
        self._has_begun = False
        for sender, _ in self._waiting:
            sender.waits_again()

    def forget_answer(self) -> None:
        """Remember only that the call has run."""
        if self.size:
            self._reply, self.size = None, 0
            self._error = NoReplyError("the call has run, and its answer was too large to be remembered")

    def pid(self) -> PID:
        if self._by_pid is None:
            waits_s = (self.waits_until or 0.0) - self._book.now()
            self._by_pid = self._book.new_future()
            self._by_pid.expire_after(max(waits_s, self._book.ttl_s))
            self._by_pid.begins()
            self._by_pid.asyncio_future.add_done_callback(self._answered_by_pid)
            if self.ended_at:
                self._by_pid.cancel()
        return self._by_pid.pid()

    def _answered_by_pid(self, answer: asyncio.Future[Any]) -> None:
        if self._by_pid is None or answer.cancelled():
            return
        if isinstance(error := answer.exception(), DbgrainsError):
            self.fail(error)
        else:
            self.reply(answer.result(), self._by_pid.headers)

    @property
    def was_fenced(self) -> bool:
        return isinstance(self._error, FencedError)

    @property
    def abandoned(self) -> bool:
        if self.ended_at:
            return self._is_dropped
        now = self._book.now()
        return all(sender.abandoned or (deadline is not None and deadline <= now) for sender, deadline in self._waiting)

    @property
    def is_answered(self) -> bool:
        return bool(self.ended_at) and (self._error is None or comes_from_a_turn(self._error))

    @property
    def waits_until(self) -> float | None:
        if self.ended_at:
            return None
        ends = [sender.waits_until for sender, _ in self._waiting]
        return None if None in ends else max(end for end in ends if end is not None)

    def _end(self, *, is_remembered: bool) -> list[ReplyTo]:
        self.ended_at = self._book.now() or 1e-9
        self._book.ended(self, is_remembered=is_remembered and not self.key.startswith(WHILE_RUNNING))
        if self._by_pid is not None:
            self._by_pid.cancel()
        waiting, self._waiting = self._waiting, []
        return [sender for sender, _ in waiting]


def _differ(one: Digest, other: Digest) -> bool:
    if isinstance(one, tuple) and isinstance(other, tuple):
        return set(one).isdisjoint(other)
    return None not in (one, other) and one != other


def _used_otherwise() -> GrainError:
    error = GrainError(
        "this idempotency key belongs to a call with other arguments, or to other messages; nothing was started now, "
        "but that call may have run. Repeat a call with exactly its arguments, and use a new key only for a new call",
        code="idempotency_key_reused",
    )
    error.outcome = Outcome.REJECTED
    return error


def _size_of(reply: Any) -> int:
    try:
        payload = getattr(reply, "payload", reply)
    except Exception:  # noqa: BLE001  a property of a user's answer
        return 0
    return len(payload) if isinstance(payload, bytes | str) else 0


def digest_of(messages: Sequence[Any], serializers: Serializers | None = None) -> str | None:
    """Digest of messages, equal for equal ones in all processes. None if one of them can't be compared."""

    def comparable(message: Any) -> Any:
        unknown: list[object] = []
        wire_type = None if serializers is None else serializers.wire_type_of(message.__class__)
        name_of = _name_here if wire_type is None else _name_everywhere
        content = [wire_type, _comparable(message, unknown, name_of, is_message=True)]
        if unknown and serializers is not None and serializers.has_own_codec(message.__class__):
            encoded = serializers.encode(message)  # only the codec knows which data these objects have
            if encoded == serializers.encode(message):
                return encoded
        for value in unknown:
            _warn_not_compared(type(value).__module__, type(value).__qualname__)
        return content

    try:
        return sha256(_encoded(list(map(comparable, messages)))).hexdigest()
    except Exception:  # noqa: BLE001  it contains itself, or code of its class raises
        for cls in set(map(type, messages)):
            _warn_not_compared(cls.__module__, cls.__qualname__)
        return None


def _name_here(cls: type) -> str:
    return f"{cls.__module__}.{cls.__qualname__}"


def _name_everywhere(cls: type) -> str:
    """For a message that travels: a module can have another name in each process, such as `__main__`."""
    return f"{cls.__qualname__} {cls.__struct_config__.tag}" if issubclass(cls, msgspec.Struct) else cls.__qualname__


@lru_cache(maxsize=4096)  # once
def _warn_not_compared(module: str, name: str) -> None:
    log.warning(
        "objects of this class are not compared: of two messages with one idempotency key that differ only there, the "
        "second is taken for a repeat. Make it a dataclass of plain data that does not contain itself",
        type=f"{module}.{name}",
    )


def _comparable(value: Any, unknown: list[object], name_of: Callable[[type], str], *, is_message: bool = False) -> Any:
    """The names of the classes in `value` and their content, as lists of single values.

    Of an object that is no data, such as an event or a connection in a message, only the class counts.
    Such objects are added to `unknown`.
    """
    cls: Any = type(value)
    content: Any
    if value is None or cls in (str, int, float, bool, bytes):
        return value
    part = partial(_comparable, unknown=unknown, name_of=name_of)
    if isinstance(value, list | tuple | deque | dict | set | frozenset) and _has_other_attributes(value, ()):
        unknown.append(value)
    if isinstance(value, complex | range | type):
        content = repr(value)
    elif isinstance(value, re.Pattern):
        content = [value.pattern, value.flags]
    elif isinstance(value, MappingProxyType):
        content = part(dict(value))
    elif cls in FIXED:  # msgpack writes most of these as text
        content = value
    elif isinstance(value, OrderedDict):
        content = [part(item) for item in value.items()]
    elif isinstance(value, dict | set | frozenset):
        content = sorted(_encoded(part(item)) for item in (value.items() if isinstance(value, dict) else value))
    elif isinstance(value, list | tuple | deque | array):
        content = [part(item) for item in value]
    elif isinstance(value, Enum):
        content = part(value.value)
    elif isinstance(value, bytearray | memoryview):
        content = bytes(value)
    elif hasattr(value, "SerializeToString"):
        content = [value.DESCRIPTOR.full_name, value.SerializeToString(deterministic=True)]
    elif not is_model(cls) and (names := field_names(cls)):
        content = [[name, part(getattr(value, name))] for name in names]
        if _has_other_attributes(value, names):
            unknown.append(value)
    else:
        try:
            content = part(dump(value))
        except TypeError:
            is_data = is_message or cls.__eq__ is not object.__eq__ or isinstance(value, BaseException)
            state = _state_of(value) if is_data and not isinstance(value, MethodType | BuiltinMethodType) else None
            if state is None:
                unknown.append(value)
            content = part(state)
    return [name_of(cls), content]


def _has_other_attributes(value: Any, fields: Collection[str]) -> bool:
    """True if `value` has public attributes beside its fields. They may be caches, so they are not compared."""
    attributes = getattr(value, "__dict__", ())
    return attributes is not value and any(name not in fields and not name.startswith("_") for name in attributes)


def _state_of(value: Any) -> Any:
    """The data of an object, as `pickle` finds them. None if it finds none."""
    try:
        state = value.__getstate__()
        if state is not None and not isinstance(value, BaseException):
            return state
        _, arguments, *rest = value.__reduce_ex__(2)  # classes that are written in C have their data here
    except Exception:  # noqa: BLE001  each class refuses in its own way
        return None
    return [[one for one in arguments if one is not type(value)], rest[:1], state]


def _encoded(plain: Any) -> bytes:
    try:
        return msgspec.msgpack.encode(plain)
    except (OverflowError, UnicodeEncodeError):
        return msgspec.msgpack.encode(exact(plain, dump))
