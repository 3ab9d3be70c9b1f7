"""Call chains."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final, Self

import msgspec

from dbgrains.activation.effects import record_failure
from dbgrains.actor.fence import GatedHeaders
from dbgrains.actor.process import CHAIN_HEADER, Headers
from dbgrains.errors import Outcome, RequestTimeoutError

if TYPE_CHECKING:
    from dbgrains.activation.turn import Turn

CALLS_MAX: Final = 32
"""Calls that a chain carries: a line each, begun by `chain_entries`."""


_NAME_CHARACTERS_MAX: Final = 40


_NUMBERS: Final = (int, float)


_NO_CALLS: Final[frozenset[int]] = frozenset()


class AwaitedCall(msgspec.Struct, eq=False):
    """A call that a turn makes and waits for: `with begin_call(...) as call`.

    The call gets the headers with which others find a cycle, and at most the time that the turn's caller has left. If
    `is_late`, the turn's grace period has expired too: raise `refusal` instead of making the call.
    """

    turn: Turn
    number: int
    headers: GatedHeaders
    timeout: float | None
    has_less: bool
    """The call has less time than it would have had without the turn's caller."""
    is_late: bool
    until: float | None
    """Time at which the turn's caller gives up, as it was known when the call began."""
    is_repeatable: bool
    stream: object = None
    """The stream that has answered the call: the turn waits for its items until `end_reading`."""

    async def refusal(self, target: str) -> RequestTimeoutError:
        """Return the error for a call to `target` that is too late.

        The event loop runs first, because a turn may try again and again.
        """
        await asyncio.sleep(0)
        self.has_less = False
        self._ran_short()
        return RequestTimeoutError(
            f"the call to {target:.160} was not made: the caller of {self.turn.cell.describe()} has given up, and the "
            "grace period of request_timeout_s has expired. Use a one-way method or the outbox for longer work",
            outcome=Outcome.NOT_STARTED,
        )

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        """Note that the turn does not wait for the call any more, unless a stream has answered it."""
        if self.has_less and isinstance(error, RequestTimeoutError):
            self._ran_short()
            error.add_note(f"It had the time that was left to the caller of {self.turn.cell.describe()}.")
        if error is not None:
            record_failure(self.turn, error, was_counted=not self.is_repeatable)
        calls = self.turn.calls
        assert calls is not None
        receiver: Any = calls.pop(self.number, None)
        if self.stream is not None:
            calls[self.number] = (*receiver, self.stream)

    def _ran_short(self) -> None:
        """Note that the turn lacks an answer because of its caller's time. A grain must not start without it."""
        if not self.turn.is_over and (step := self.turn.cell.transition) is not None:
            step.missed_deadline = self.until


def begin_call(
    turn: Turn,
    timeout: float | None,
    headers: Headers | None,
    receiver: object,
    *,
    is_repeatable: bool = False,
    has_own_time: bool = False,
) -> AwaitedCall:
    """Let `turn` wait for a call that it makes now. `timeout` is the call's own; it gets all of it if `has_own_time`.

    `receiver` is kept for operators who ask whom the turn waits for: a PID, or kind, identity and message.
    """
    has_less = is_late = False
    until = None if has_own_time else turn.waits_until
    if until is not None:
        system = turn.cell._system
        left_s = until - system.now()
        if left_s <= 0:
            left_s = grace_deadline(turn) - system.now()
            is_late = left_s <= 0
        own_s = system.cluster.config.request_timeout_s if timeout is None else timeout
        if isinstance(own_s, _NUMBERS) and left_s < own_s:  # anything else is refused by the request itself
            has_less = True
            timeout = left_s
    number = turn.next_number()
    if turn.calls is None:
        turn.calls = {number: receiver}
    else:
        turn.calls[number] = receiver
    turn.effects += not is_repeatable
    return AwaitedCall(
        turn, number, with_chain(headers, turn, number), timeout, has_less, is_late, until, is_repeatable
    )


def grace_deadline(turn: Turn) -> float:
    """The deadline for the calls of a turn whose caller has given up: `request_timeout_s` after the first of them.

    Without a grace period, a `finally` block could not release what the turn has acquired from another grain. Without
    its limit, a turn that polls another grain for a caller that has gone would block its mailbox forever.
    """
    if turn.grace_until is None:
        system = turn.cell._system
        turn.grace_until = system.now() + system.cluster.config.request_timeout_s
    return turn.grace_until


def end_reading(turn: Turn, stream: object) -> None:
    """Note that `turn` does not wait for the items of a stream any more."""
    calls: dict[int, Any] = turn.calls or {}
    for number in [number for number, receiver in calls.items() if type(receiver) is tuple and receiver[-1] is stream]:
        del calls[number]


def with_chain(headers: Headers | None, turn: Turn, number: int) -> GatedHeaders:
    """`headers` for call `number` of `turn`, with the call chain: all calls that wait for its end, itself included."""
    chain = turn.entry(number)
    caused_by = turn.cause
    if caused_by is not None:
        chain = "\n".join([*caused_by.split("\n")[1 - CALLS_MAX :], chain])
    made = GatedHeaders(headers) if headers else GatedHeaders()
    made.cell = turn.cell
    made[CHAIN_HEADER] = chain
    return made


def waits_for_any(turn: Turn, calls: Collection[int]) -> bool:
    return turn.calls is not None and not turn.calls.keys().isdisjoint(calls)


def calls_made_by(chain_id: str, headers: Headers | None) -> Collection[int]:
    """The numbers of the calls in a chain that the activation or turn `chain_id` has made."""
    chain = None if headers is None else headers.get(CHAIN_HEADER)
    if chain is None or chain_id not in chain:
        return _NO_CALLS
    found = []
    for entry in chain.split("\n"):
        made_by, _, number = entry.rpartition("\t")[2].partition(":")
        if made_by == chain_id and number.isdecimal():
            found.append(int(number))
    return found


def calls_in(headers: Headers | None) -> tuple[str, ...]:
    chain = None if headers is None else headers.get(CHAIN_HEADER)
    return () if chain is None else tuple(entry.partition("\t")[0] for entry in chain.split("\n"))


def chain_entries(activation: str, method: str, chain_id: str) -> str:
    """The beginning of the lines of a call chain for the calls of one method; the number of the call follows.

    A line has the method's name for error texts, and says which call it is, for `calls_made_by`. `activation` is its
    `short_name`.
    """
    return f"{activation}.{method[:_NAME_CHARACTERS_MAX]}\t{chain_id}:"


def call_name(kind: str, identity: str, method: str) -> str:
    """`kind/identity.method`, as call chains name a call."""
    return f"{short_name(kind, identity)}.{method[:_NAME_CHARACTERS_MAX]}"


def short_name(kind: str, identity: str) -> str:
    """`kind/identity`, shortened so that a whole chain fits into a header."""
    short = [
        text if len(text) <= _NAME_CHARACTERS_MAX else text[:_NAME_CHARACTERS_MAX] + "…" for text in (kind, identity)
    ]
    return "/".join(short)
