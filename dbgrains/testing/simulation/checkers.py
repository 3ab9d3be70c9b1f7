"""Invariant checkers. Each reads a `History` without modifying it, and yields the violations.

one_at_a_time           I1   at most one activation of an identity can act at any time
tokens_are_one_members  I2   each fencing token of an identity belongs to one incarnation
tokens_never_fall       I3   the tokens of an identity's turns never decrease
states_are_lines        I11  state writes form a chain, no stale activation writes, and reads return the last
                             accepted write unless the database lost it
calls_end_once               every call completes exactly once and in time, runs at most once, and did not run
                             if it was reported as not started
Totals                       every acknowledged increment is applied exactly once
Linearizable                 the calls to each grain are linearizable
"""

from collections import defaultdict
from collections.abc import Callable, Hashable, Iterable, Mapping
from typing import Any, Final

from dbgrains.model.identity import key_form
from dbgrains.testing.simulation.history import Call, History, Interval, Model, Operation, Violation, is_linearizable

type Checker = Callable[[History], Iterable[Violation]]

_SAME_INSTANT_S: Final = 1e-7
"""Tolerance for rounding errors in conversions between process time and true time."""


def one_at_a_time(history: History) -> Iterable[Violation]:
    """Check that at most one activation of an identity can act at any time (I1)."""
    by_identity: dict[tuple[str, str], list[Interval]] = defaultdict(list)
    for interval in history.intervals:
        by_identity[interval.kind, interval.identity].append(interval)
    for intervals in by_identity.values():
        acting: Interval | None = None  # of the intervals so far, the one that ends last
        for interval in sorted(intervals, key=lambda interval: interval.began):
            if acting is not None and interval.began < acting.ended - _SAME_INSTANT_S:
                yield Violation(
                    "I1 two activations can act",
                    f"{acting} until {acting.ended:.4f} s, and {interval}",
                    interval.began,
                )
            if acting is None or interval.ended > acting.ended:
                acting = interval


def tokens_are_one_members(history: History) -> Iterable[Violation]:
    """Check that no fencing token of an identity is issued to two members (I2)."""
    owners: dict[tuple[str, str, int], str] = {}
    for interval in history.intervals:
        owner = owners.setdefault((interval.kind, interval.identity, interval.token), interval.member)
        if owner != interval.member:
            yield Violation("I2 a token of two members", f"{interval}, and on {owner}", interval.began)


def tokens_never_fall(history: History) -> Iterable[Violation]:
    """Check that the fencing tokens of an identity's turns never decrease (I3)."""
    last: dict[tuple[str, str], Any] = {}
    for turn in history.turns:
        before = last.get((turn.kind, turn.identity))
        if before is not None and turn.token < before.token:
            yield Violation(
                "I3 an older activation acts after a newer one",
                f"{turn.kind}/{turn.identity}: {turn.member} with token {turn.token} after {before.member} with "
                f"{before.token} (at {before.at:.4f} s)",
                turn.at,
            )
        last[turn.kind, turn.identity] = turn


def states_are_lines(history: History) -> Iterable[Violation]:
    """Check that state writes have consecutive versions and non-decreasing tokens, and that reads see them (I11)."""
    acted: dict[str, list[tuple[float, int]]] = defaultdict(list)
    if history.states.saved:
        for turn in history.turns:
            acted[key_form(turn.kind, turn.identity)].append((turn.at, turn.token))
    for save in history.states.saved:
        name = f"{save.key}: version {save.version} by {save.member} with token {save.token}"
        before = save.before
        expected = before.version + 1 if before is not None else 1
        if save.version != expected:
            yield Violation("I11 the versions of a state are no line", f"{name}, expected {expected}", save.at)
        # Only turns since the last data loss count: the database cannot fence a write with tokens that it has lost.
        newest = max((token for at, token in acted[save.key] if save.lost_at < at < save.at), default=0)
        if before is not None:
            newest = max(newest, before.token)
        if save.token < newest:
            yield Violation(
                "I11 an older activation wrote after a newer one", f"{name}, after one with {newest}", save.at
            )
    for load in history.states.loaded:
        stored = (load.last.version, load.last.values) if load.last is not None else (0, dict[str, bytes]())
        if (load.found.version, load.found.values) != stored:
            yield Violation(
                "I11 a state that was accepted is not there", f"{load.key}: {load.found} is stored", load.at
            )


def calls_end_once(history: History, *, slack_s: float = 0.5) -> Iterable[Violation]:
    """Check that each call completes once, within its timeout plus `slack_s`, and runs at most once.

    Turns are counted only for grains that report them with `History.turn`.
    """
    turns: dict[int, int] = defaultdict(int)
    for turn in history.turns:
        if turn.call:
            turns[turn.call] += 1
    for call in history.calls:
        name = f"call {call.number} of {call.client} to {call.kind}/{call.identity}"
        longest_s = call.timeout_s + slack_s
        if call.ends > 1:
            yield Violation("a call ended more than once", name, call.ended)
        if call.ends == 0 and history.ended_at - call.began > longest_s:
            yield Violation("a call never ended", f"{name}, begun at {call.began:.4f} s", call.began)
        if call.ends and call.ended - call.began > longest_s:
            yield Violation("a call ended late", f"{name} took {call.ended - call.began:.3f} s", call.ended)
        if turns[call.number] > 1:
            yield Violation("a call was run twice", f"{name}: {turns[call.number]} turns", call.began)
        if call.started is False and turns[call.number]:
            yield Violation("a call that was said not to have started was run", f"{name}: {call.error}", call.began)


def _nothing_seen(history: History) -> Violation:
    """Report that no recorded call applies to a checker, which would otherwise pass vacuously."""
    text = f"{len(history.calls)} were recorded; `SimulatedClient.call` records them, `cluster.grain(...)` doesn't"
    return Violation("none of the calls is one that is checked", text, history.ended_at)


class Totals:
    """A checker for counters: every acknowledged increment must be applied exactly once.

    `is_increment` selects the calls that add one, and `total` extracts the new total from a response. `stored` maps
    each identity to its final value.
    """

    def __init__(
        self, is_increment: Callable[[Call], bool], total: Callable[[Any], int], stored: Mapping[str, int]
    ) -> None:
        self._is_increment = is_increment
        self._total = total
        self._stored = stored

    def __call__(self, history: History) -> Iterable[Violation]:
        if not any(map(self._is_increment, history.calls)):
            yield _nothing_seen(history)
        acknowledged: dict[str, dict[int, Call]] = defaultdict(dict)
        possible: dict[str, int] = defaultdict(int)
        for call in history.calls:
            if not self._is_increment(call):
                continue
            possible[call.identity] += call.started is not False
            if call.is_answered:
                total = self._total(call.answer)
                other = acknowledged[call.identity].setdefault(total, call)
                if other is not call:
                    yield Violation(
                        "an increment was lost",
                        f"{call.identity}: calls {other.number} and {call.number} both made it {total}",
                        call.ended,
                    )
        for identity, made in possible.items():
            total = self._stored.get(identity, 0)
            answered = len(acknowledged[identity])
            if not answered <= total <= made:
                yield Violation(
                    "an acknowledged increment is missing" if total < answered else "more was counted than was asked",
                    f"{identity} is {total}; {answered} were acknowledged, {made} may have run",
                    history.ended_at,
                )


class Linearizable:
    """A checker that the calls to each grain are linearizable with respect to `model`.

    `operation` maps a call to an operation of the model, or to None to ignore the call.
    """

    def __init__(self, model: Model, operation: Callable[[Call], Hashable | None]) -> None:
        self._model = model
        self._operation = operation
        self.undecided = 0
        """Number of identities for which the search hit its step limit."""

    def __call__(self, history: History) -> Iterable[Violation]:
        by_identity: dict[tuple[str, str], list[Operation]] = defaultdict(list)
        for call in history.calls:
            what = self._operation(call)
            if what is not None and call.started is not False:
                ended = call.ended if call.is_answered else float("inf")
                by_identity[call.kind, call.identity].append(
                    Operation(what, call.began, ended, call.answer if call.is_answered else None, call.is_answered)
                )
        if not by_identity:
            yield _nothing_seen(history)
        for (kind, identity), operations in by_identity.items():
            verdict = is_linearizable(operations, self._model)
            if verdict is None:
                self.undecided += 1
            elif not verdict:
                yield Violation("not linearizable", f"{kind}/{identity}: {len(operations)} calls", operations[0].began)


PROTOCOL: Final[tuple[Checker, ...]] = (
    one_at_a_time,
    tokens_are_one_members,
    tokens_never_fall,
    states_are_lines,
    calls_end_once,
)
"""The standard checkers, which apply to every kind of grain under every fault."""
