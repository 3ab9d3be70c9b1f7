"""Deadlock detection and deadline propagation for calls that a turn makes.

**Deadlocks.** If A calls B and B calls A, the second call would queue behind the turn that awaits it. To detect this,
every outgoing call carries a *call chain* header, which lists all calls that wait for it, oldest first:

    kind/identity.method <tab> chain ID of the calling member : call number

A member numbers the calls of all its grains, so that a grain stores nothing between its turns. A turn keeps the numbers
of its calls in `Turn.calls` while it awaits them. An incoming call closes a cycle if its chain contains such a number
under this member's chain ID. Matching the grain alone would not be enough: a call that has already timed out, or whose
turn has ended, blocks nothing. A chain holds only the last `CALLS_MAX` calls, so a longer cycle ends with a timeout
instead.

**Deadlines.** An outgoing call gets at most the time that the turn's own caller has left. During activation, that is
the latest deadline of the waiting calls. After the deadline, the turn gets one grace period: see `grace_deadline`.
"""

import asyncio
from collections.abc import Collection
from datetime import timedelta
from hashlib import blake2b
from typing import Any, Final, Self

import msgspec

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.process import Headers
from dbgrains.config.durations import in_seconds
from dbgrains.core.activation.turns.effects import record_failure
from dbgrains.errors import ActorFailedError, Outcome, RequestTimeoutError
from dbgrains.model.headers import CHAIN_HEADER
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.turns.turn import Turn

CALLS_MAX: Final = 32
"""Most entries in a call chain."""


_NAME_CHARACTERS_MAX: Final = 40


_NUMBERS: Final = (int, float)


_NO_CALLS: Final[frozenset[int]] = frozenset()


class AwaitedCall(msgspec.Struct, eq=False):
    """An outgoing call that a turn awaits: `with begin_call(...) as call`. During the block, `turn.calls` has the
    call's receiver under its `number`. Deadlock detection uses that to tell which calls the turn is blocked on.

    Send it with this object's `headers` and `timeout`. If `is_late`, the grace period has expired: raise `rejection`
    instead.
    """

    turn: "Turn"
    number: int
    headers: FencedHeaders
    timeout: float | None
    is_shortened: bool
    """True if the caller's deadline has shortened the timeout."""
    is_late: bool
    until: float | None
    """The deadline of the turn's caller when this call started."""
    is_repeatable: bool
    stream: object = None
    """The stream that the call has opened. The turn counts as waiting for it until `end_reading`."""

    async def rejection(self, target: str) -> RequestTimeoutError:
        """Return the error for a call that is too late. Yields first, in case the turn retries in a loop."""
        await asyncio.sleep(0)
        self.is_shortened = False
        self._record_missed_deadline()
        return RequestTimeoutError(
            f"the call to {target:.160} was not sent: the caller of {self.turn.cell.describe()} has gone, and the "
            "grace period of request_timeout_s has expired. Use a one-way method or the outbox for longer work",
            outcome=Outcome.NOT_STARTED,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Record that the turn no longer awaits the call, unless it has opened a stream, and whether it has failed."""
        if self.is_shortened and isinstance(error, RequestTimeoutError):
            self._record_missed_deadline()
            error.add_note(f"Its timeout was limited by the deadline of the caller of {self.turn.cell.describe()}.")
        if error is not None:
            # A turn with side effects must not be retried, and `begin_call` has counted this call as one, unless it is
            # repeatable. If the error proves that the call has changed nothing, it is no longer counted.
            record_failure(self.turn, error, was_counted=not self.is_repeatable)

        calls = self.turn.calls
        assert calls is not None
        receiver: Any = calls.pop(self.number, None)  # the PID of an actor, or (kind, identity, message) for a grain
        if self.stream is not None:
            # A turn that reads a stream still waits for the receiver, so put the entry back. The appended stream lets
            # `end_reading` find and remove it.
            calls[self.number] = (*receiver, self.stream)
        if error is not None and _is_timeout(error):  # load shedding compares the receivers that time out
            is_grain = type(receiver) is tuple
            self.turn.timed_out_on = receiver[:2] if is_grain else receiver

    def _record_missed_deadline(self) -> None:
        """Record that the caller's deadline cut this call short. If this is `on_started`, the activation must fail."""
        if self.turn.is_over:
            return
        transition = self.turn.cell.transition
        if transition is not None:
            transition.missed_deadline = self.until


def _is_timeout(error: BaseException) -> bool:
    """True if a call has timed out, or has failed because a call of its receiver did."""
    raised = error.raised if isinstance(error, ActorFailedError) else type(error)
    return raised is not None and issubclass(raised, RequestTimeoutError)


def begin_call(
    turn: Turn,
    timeout: float | timedelta | None,
    headers: Headers | None,
    receiver: object,
    *,
    is_repeatable: bool = False,
    has_own_time: bool = False,
) -> AwaitedCall:
    """Register an outgoing call of `turn`, and return the timeout and headers with which to send it.

    The timeout is cut to the time that the turn's own caller has left, unless `has_own_time`. If that caller has timed
    out, the turn's calls share one grace period, so that it can still clean up. After that they are `is_late`.

    `receiver` is shown to operators who inspect the turn: a PID, or a tuple of kind, identity and message.
    """
    timeout = None if timeout is None else in_seconds(timeout)
    is_shortened = is_late = False
    until = None if has_own_time else turn.waits_until
    if until is not None:
        system = turn.cell._system
        left_s = until - system.now()
        if left_s <= 0:
            left_s = grace_deadline(turn) - system.now()
            is_late = left_s <= 0
        requested_s: object = turn.cell.hosted.activator.config.request_timeout_s if timeout is None else timeout
        if isinstance(requested_s, _NUMBERS) and left_s < requested_s:  # the request itself rejects other types
            is_shortened = True
            timeout = left_s
    number = turn.cell.hosted.activator.next_call_number()
    if turn.calls is None:
        turn.calls = {number: receiver}
    else:
        turn.calls[number] = receiver
    if not is_repeatable:
        turn.effects += 1  # if the turn fails now, retrying it would repeat this call
    return AwaitedCall(
        turn,
        number,
        headers=with_chain(headers, turn, number),
        timeout=timeout,
        is_shortened=is_shortened,
        is_late=is_late,
        until=until,
        is_repeatable=is_repeatable,
    )


def grace_deadline(turn: Turn) -> float:
    """The deadline for the calls of a turn whose caller has gone: `request_timeout_s` after the first such call.

    Without a grace period, a `finally` block could not release what the turn has acquired from another grain. Without a
    limit, a turn that polls another grain would block its mailbox forever.
    """
    if turn.grace_until is None:
        system = turn.cell._system
        turn.grace_until = system.now() + turn.cell.hosted.activator.config.request_timeout_s
    return turn.grace_until


def end_reading(turn: Turn, stream: object) -> None:
    """Record that `turn` no longer waits for a stream's items."""
    calls: dict[int, Any] = turn.calls or {}
    # `AwaitedCall.__exit__` has appended the stream to the receiver tuple of the call that opened it.
    numbers = [number for number, receiver in calls.items() if type(receiver) is tuple and receiver[-1] is stream]
    for number in numbers:
        del calls[number]


def with_chain(headers: Headers | None, turn: Turn, number: int) -> FencedHeaders:
    """Return `headers` with the call chain for call `number` of `turn`."""
    cell = turn.cell
    name = call_name(cell.hosted.name, cell.identity, turn.method)
    chain = f"{name}\t{cell.hosted.activator.chain_id}:{number}"
    caused_by = turn.cause
    if caused_by is not None:
        newest_entries = caused_by.split("\n")[-(CALLS_MAX - 1) :]  # leave room for this call
        chain = "\n".join([*newest_entries, chain])
    made = FencedHeaders(headers) if headers else FencedHeaders()
    made.cell = cell
    made[CHAIN_HEADER] = chain
    return made


def waits_for_any(turn: Turn, calls: Collection[int]) -> bool:
    return turn.calls is not None and not turn.calls.keys().isdisjoint(calls)


def calls_made_by(cell: GrainCell, headers: Headers | None) -> Collection[int]:
    """The numbers of the calls in a chain that grains on the member of `cell` have made."""
    chain = None if headers is None else headers.get(CHAIN_HEADER)
    if chain is None or (chain_id := cell.hosted.activator.chain_id) not in chain:
        return _NO_CALLS
    found = []
    for entry in chain.split("\n"):
        made_by, _, number = entry.rpartition("\t")[2].partition(":")
        if made_by == chain_id and number.isdecimal():
            found.append(int(number))
    return found


def calls_in(headers: Headers | None) -> tuple[str, ...]:
    """The readable names of the calls in a chain."""
    chain = None if headers is None else headers.get(CHAIN_HEADER)
    return () if chain is None else tuple(entry.partition("\t")[0] for entry in chain.split("\n"))


def chain_id_of(member_id: str) -> str:
    """A short form of a member's ID, which distinguishes its call numbers from those of other members."""
    return blake2b(member_id.encode(), digest_size=8).hexdigest()


def call_name(kind: str, identity: str, method: str) -> str:
    """`kind/identity.method`, as it appears in call chains."""
    return f"{short_name(kind, identity)}.{method[:_NAME_CHARACTERS_MAX]}"


def short_name(kind: str, identity: str) -> str:
    """`kind/identity`, truncated so that a whole chain fits into a header."""
    if len(name := f"{kind}/{identity}") <= _NAME_CHARACTERS_MAX:
        return name
    short = [
        text if len(text) <= _NAME_CHARACTERS_MAX else text[:_NAME_CHARACTERS_MAX] + "…" for text in (kind, identity)
    ]
    return "/".join(short)
