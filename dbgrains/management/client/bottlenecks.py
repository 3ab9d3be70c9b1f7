"""Find the grains that others wait for, from the turns that all members report.

If a hundred orders hang, the operator needs the one bank that they wait for. So each turn is followed along the calls
that it awaits, to a grain that awaits no other. The turns that lead to the same grain form one bottleneck. A reentrant
turn blocks no other call, so it appears only if a blocking turn awaits it. A grain that a transaction holds leads to
that transaction's method.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dbgrains.management.member.messages import AwaitedRow, TurnRow

LONG_S: Final = 5.0
"""The duration from which a turn, or a wait in a mailbox, is shown to the operator."""

STEPS_MAX: Final = 100
"""The maximum length of the chain that is followed from one turn."""


class Bottleneck(msgspec.Struct, frozen=True):
    """A grain that delays other grains, or only its own caller."""

    kind: str
    identity: str
    method: str = ""
    runs_for_s: float | None = None
    """The duration of its turn so far. None if no member reported the turn."""

    waiting: int = 0
    """The number of messages queued behind its turn, or of other grains' turns that await it, whichever is larger."""

    longest_s: float = 0.0
    """The longest wait so far, or the estimated wait of the last queued message if that is longer."""

    victim: TurnRow | None = None
    """The longest turn of another grain that waits for it, directly or not."""

    ring: list[str] = []
    """The grains of the deadlock cycle, if this grain is in one."""


def find_bottlenecks(turns: Iterable[TurnRow], median_s: Mapping[tuple[str, str], float]) -> list[Bottleneck]:
    """Group the turns by the grain that they wait for, longest wait first.

    `median_s` has the median duration of each (kind, method), which is used to estimate the waits in a mailbox.
    """
    by_grain: defaultdict[tuple[str, str], list[TurnRow]] = defaultdict(list)
    for turn in turns:
        by_grain[turn.kind, turn.identity].append(turn)
    # By bottleneck: the turns of other grains that wait for it, and its own longest turn with that turn's cycle.
    waiting_turns: defaultdict[tuple[str, str], list[TurnRow]] = defaultdict(list)
    longest_turns: dict[tuple[str, str], tuple[TurnRow | None, list[str]]] = {}
    for turns_of_grain in by_grain.values():
        for turn in turns_of_grain:
            if turn.is_reentrant:
                continue
            grain, blocking_turn, cycle = _follow_awaits(turn, by_grain)
            longest = longest_turns.get(grain, (None, []))[0]
            if longest is None or (blocking_turn is not None and blocking_turn.runs_for_s > longest.runs_for_s):
                longest_turns[grain] = blocking_turn, cycle
            if (turn.kind, turn.identity) != grain:
                waiting_turns[grain].append(turn)
    found = [
        _bottleneck(grain, blocking_turn, cycle, waiting_turns[grain], median_s)
        for grain, (blocking_turn, cycle) in longest_turns.items()
    ]
    return sorted(found, key=lambda bottleneck: by_age(bottleneck, bottleneck.longest_s))


def by_age(row: TurnRow | Bottleneck, age_s: float) -> tuple[int, str, str]:
    """A sort key: oldest first, and by name within one second.

    Members measure the ages a few milliseconds apart, so sorting by age alone would reorder rows on each refresh.
    """
    return -round(age_s), row.kind, row.identity


def _follow_awaits(
    turn: TurnRow, by_grain: Mapping[tuple[str, str], list[TurnRow]]
) -> tuple[tuple[str, str], TurnRow | None, list[str]]:
    """Follow a turn to the grain that it ultimately waits for. Return that grain, its turn, and the cycle if any."""
    path = [turn]
    while (awaited := path[-1].awaits) is not None and len(path) < STEPS_MAX:
        grain = awaited.kind, awaited.identity
        callee_turns = by_grain.get(grain)
        if callee_turns is None:
            return grain, None, []
        # Of the grain's turns, prefer the awaited method, and then a turn that blocks it.
        method = awaited.method
        next_turn = min(callee_turns, key=lambda turn: (turn.method != method, turn.is_reentrant))
        if next_turn.is_hold and next_turn.awaits == AwaitedRow(path[-1].kind, path[-1].identity, path[-1].method):
            break  # the transaction waits only for a call of its own participant
        if next_turn in path:
            ring = path[path.index(next_turn) :]
            worst = max(ring, key=lambda turn: (turn.runs_for_s, turn.kind, turn.identity))
            return (worst.kind, worst.identity), worst, [f"{turn.kind}/{turn.identity}" for turn in ring]
        path.append(next_turn)
    return (path[-1].kind, path[-1].identity), path[-1], []


def _bottleneck(
    grain: tuple[str, str],
    cause: TurnRow | None,
    ring: list[str],
    victims: list[TurnRow],
    median_s: Mapping[tuple[str, str], float],
) -> Bottleneck:
    behind_holds = sum(turn.waiting for turn in victims if turn.is_hold)
    victims = [turn for turn in victims if not turn.is_hold]
    victim = min(victims, key=lambda victim: by_age(victim, victim.runs_for_s), default=None)
    longest_s = 0.0 if victim is None else victim.runs_for_s
    if cause is None:
        return Bottleneck(*grain, waiting=max(behind_holds, len(victims)), longest_s=longest_s, victim=victim)
    # Assume that each queued message takes as long as this turn has, or the method's median if that is longer.
    turn_s = max(cause.runs_for_s, median_s.get((cause.kind, cause.method), 0.0))
    last_queued_wait_s = turn_s * cause.waiting
    return Bottleneck(
        *grain,
        method=cause.method,
        runs_for_s=cause.runs_for_s,
        waiting=max(cause.waiting + behind_holds, len(victims)),
        longest_s=max(longest_s, cause.runs_for_s, last_queued_wait_s),
        victim=victim,
        ring=ring,
    )
