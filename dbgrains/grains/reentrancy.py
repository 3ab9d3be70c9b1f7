"""Decide whether a call may run beside the turns of its grain that have begun and not ended.

A method is exclusive (the default: alone), shared (`@readonly`: beside other shared ones) or free (`@reentrant`: beside
everything). A call also brings its chain: the turns that wait for it, here and in other grains. When a turn of *this*
grain is in the chain, the call would wait for a turn that waits for the call. So either the kind lets such calls in, or
they fail at once. A free turn in the chain doesn't count: it keeps no call out, so its calls wait as all others do.

    free                                                     starts
    a turn of this grain waits for it, and the kind allows   starts
    no turn blocks it, and no earlier call waits             starts
    no turn blocks it, and a turn of this grain waits for it starts, before earlier calls
    a turn that waits for it also blocks it                  cycle
    anything else                                            waits
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from enum import Enum


class TurnMode(Enum):
    """The turns that a method may run beside."""

    EXCLUSIVE = "exclusive"
    SHARED = "shared"
    FREE = "free"


class TurnDecision(Enum):
    """Decision about a call."""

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
    """Decide about a call of `mode` while the turns `running` (by number) have not ended.

    `chain` holds the turns of this grain that wait for the call; those that have ended do not count. `others_wait` says
    that earlier calls have not begun.
    """
    if mode is TurnMode.FREE:
        return TurnDecision.START
    own = [number for number in chain if running.get(number, TurnMode.FREE) is not TurnMode.FREE]
    if own and chain_may_enter:
        return TurnDecision.START
    blockers = {number for number, other in running.items() if blocks(mode, other)}
    if not blockers and (own or not others_wait):
        return TurnDecision.START
    if not blockers.isdisjoint(own):
        return TurnDecision.CYCLE
    return TurnDecision.WAIT


def blocks(mode: TurnMode, other: TurnMode) -> bool:
    """True if a running turn of mode `other` keeps a call of `mode` out."""
    if TurnMode.FREE in (mode, other):
        return False
    return TurnMode.EXCLUSIVE in (mode, other)
