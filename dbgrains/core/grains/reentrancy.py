"""The rules that decide whether a call may run interleaved with the running turns of its grain.

A method is exclusive (the default), shared (`@readonly`: interleaves with other shared methods) or free (`@reentrant`:
interleaves with everything). Each call carries its call chain: the turns that wait for it, in any grain. If a turn of
this grain is in the chain, queueing the call would deadlock. So the call is either admitted or fails immediately. A
free turn in the chain is ignored: it blocks no call, so its calls queue like any others.

    the method is free                                              start
    a turn of this grain waits for it, with call_chain_reentrancy   start
    no turn blocks it, and no earlier call is queued                start
    no turn blocks it, and a turn of this grain waits for it        start, ahead of earlier calls
    a turn that waits for it also blocks it                         cycle
    otherwise                                                       wait
"""

from collections.abc import Collection, Mapping
from enum import Enum


class TurnMode(Enum):
    """The turns that a method may interleave with."""

    EXCLUSIVE = "exclusive"
    SHARED = "shared"
    FREE = "free"


def turn_mode(*, reentrant: bool, readonly: bool) -> TurnMode:
    if reentrant:
        return TurnMode.FREE
    return TurnMode.SHARED if readonly else TurnMode.EXCLUSIVE


class TurnDecision(Enum):
    START = "start"
    WAIT = "wait"
    CYCLE = "cycle"


def admit(
    mode: TurnMode,
    running: Mapping[int, TurnMode],
    chain: Collection[int],
    *,
    chain_may_enter: bool,
    others_wait: bool,
) -> TurnDecision:
    """Decide whether a call of `mode` may start while the turns in `running`, keyed by number, are unfinished.

    `chain` has the numbers of this grain's turns that wait for the call. `others_wait` is true if earlier calls are
    queued.
    """
    if mode is TurnMode.FREE:
        return TurnDecision.START
    # Ignore the turns in the chain that have ended, and the free ones, which block no call.
    waiting_turns = [number for number in chain if number in running and running[number] is not TurnMode.FREE]
    if waiting_turns and chain_may_enter:  # the grain allows calls back into it, as in A -> B -> A
        return TurnDecision.START
    blockers = {number for number, other in running.items() if blocks(mode, other)}
    # A call that a running turn waits for skips the queue, because the queued calls may be waiting for that turn.
    if not blockers and (waiting_turns or not others_wait):
        return TurnDecision.START
    if not blockers.isdisjoint(waiting_turns):  # a turn both blocks this call and waits for it: a deadlock
        return TurnDecision.CYCLE
    return TurnDecision.WAIT


def blocks(mode: TurnMode, other: TurnMode) -> bool:
    """True if a running turn of mode `other` blocks a call of `mode`."""
    if TurnMode.FREE in (mode, other):
        return False
    return TurnMode.EXCLUSIVE in (mode, other)
