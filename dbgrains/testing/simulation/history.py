"""The history of a simulated run: when each activation could act, which calls were made, and their results.

A `Watcher` inspects each member after each iteration of its event loop. Only time changes between iterations, so the
recorded intervals are exact. An interval starts when an activation's fence is first seen open. It ends when the fence
closes or expires, or when the process stops.

`checkers` evaluates the history after the run.
"""

import hashlib
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from dbgrains.core.cluster.internals import internals
from dbgrains.errors import Outcome, RequestError
from dbgrains.testing.simulation.table import States
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.core.activation.activation import GrainCell

FOREVER = float("inf")


@dataclass(slots=True)
class Interval:
    """A period during which one activation could act."""

    kind: str
    identity: str
    token: int
    member: str
    began: float
    ended: float

    def __str__(self) -> str:
        return f"{self.kind}/{self.identity} on {self.member} with token {self.token}"


@dataclass(frozen=True, slots=True)
class Turn:
    """The start of a turn, which proves that an activation acted at that time."""

    at: float
    kind: str
    identity: str
    token: int
    member: str
    call: int
    """Number of the call that the turn handles, or 0 if there is none."""


@dataclass(slots=True)
class Call:
    """A client's request and its outcome."""

    number: int
    client: str
    kind: str
    identity: str
    operation: Any
    began: float
    timeout_s: float = 1.0
    """Time within which the call must succeed or fail."""

    ended: float = FOREVER
    ends: int = 0
    answer: Any = None
    error: str = ""
    started: bool | None = None
    """True if the call ran, False if it is known not to have run, and None if the outcome is unknown."""

    def answered(self, at: float, answer: Any) -> None:
        self.ended, self.answer, self.started = at, answer, True
        self.ends += 1

    def failed(self, at: float, error: BaseException) -> None:
        self.ended, self.error = at, f"{type(error).__name__}: {error}"
        self.ends += 1
        if isinstance(error, RequestError) and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED):
            self.started = False

    @property
    def is_answered(self) -> bool:
        return self.started is True


@dataclass(frozen=True, slots=True)
class Note:
    """An annotation in the history, such as an injected fault."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class Violation:
    """A violated invariant."""

    rule: str
    text: str
    at: float

    def __str__(self) -> str:
        return f"{self.rule} at {self.at:.4f} s: {self.text}"


class History:
    """The events of one run: activations, turns, calls and faults, with their times."""

    def __init__(self, timeline: Timeline) -> None:
        self.intervals: list[Interval] = []
        self.turns: list[Turn] = []
        self.calls: list[Call] = []
        self.notes: list[Note] = []
        self.states = States()
        """The reads and writes of grain state."""

        self.violations: list[Violation] = []
        """Violations found during the run: unhandled exceptions, and those reported with `violation`."""
        self.ended_at = FOREVER
        self._timeline = timeline

    def note(self, text: str) -> None:
        """Record an annotation at the current time."""
        self.notes.append(Note(self._timeline.now, text))

    def violation(self, rule: str, text: str) -> None:
        """Record a violated invariant at the current time."""
        self.violations.append(Violation(rule, text, self._timeline.now))

    def begin(self, client: str, kind: str, identity: str, operation: Any, timeout_s: float = 1.0) -> Call:
        """Record the start of a call, and return its entry."""
        call = Call(len(self.calls) + 1, client, kind, identity, operation, self._timeline.now, timeout_s)
        self.calls.append(call)
        return call

    def turn(self, context: GrainCell, call: int = 0) -> None:
        """Record the start of a turn. Call it from the grain under test."""
        if self.ended_at < FOREVER:
            return  # teardown cancels the remaining tasks, even in crashed processes
        self.turns.append(
            Turn(self._timeline.now, context.kind, context.identity, context.token, context.system.id, call)
        )

    def unconsumed(self, process: SimulatedProcess) -> None:
        """Record the unhandled exceptions of a process as violations."""
        errors, process.errors = process.errors, []
        for error in errors:
            self.violation("unconsumed exception", f"{process.name}: {error}")

    def close(self, at: float) -> None:
        """Mark the end of the run, and close all open intervals."""
        self.ended_at = at
        for interval in self.intervals:
            interval.ended = min(interval.ended, at)

    def fingerprint(self) -> str:
        """Return a hash that is equal for runs with the same events at the same times."""
        digest = hashlib.blake2b(digest_size=12)
        for part in (self.intervals, self.turns, self.calls, self.notes, self.states, self.violations):
            digest.update(repr(part).encode())
        return digest.hexdigest()


class Watcher:
    """Records the intervals during which activations can act."""

    def __init__(self, history: History, timeline: Timeline) -> None:
        self._history = history
        self._timeline = timeline
        self._watched: dict[SimulatedProcess, Cluster] = {}
        self._open: dict[SimulatedProcess, dict[GrainCell, Interval]] = {}

    def watch(self, process: SimulatedProcess, cluster: Cluster) -> None:
        """Start tracking the activations of `cluster`, which runs in `process`."""
        self._watched[process] = cluster
        self._open[process] = {}

    def look(self, process: SimulatedProcess) -> None:
        """Update the intervals of a process. Called after each iteration of its event loop."""
        cluster = self._watched.get(process)
        if cluster is None:
            return
        node = internals(cluster).node
        known = self._open[process]
        if not known and (node is None or not node.activator.count):
            return
        now = self._timeline.now
        seen = 0
        for hosted in node.activator.kinds.values() if node is not None else ():
            for cell in hosted.active.values():
                seen += self._update_interval(process, known, cell, now)
            for pending in hosted.pending.values():
                if pending.cell is not None:
                    seen += self._update_interval(process, known, pending.cell, now)
        if seen < len(known):  # some activations are gone
            cells = set(node.activator.cells()) if node is not None else set()
            for cell in [cell for cell in known if cell not in cells or not self._may_act_until(process, cell) > now]:
                self._close_interval(known, cell, now)

    def paused(self, process: SimulatedProcess) -> None:
        """Close the intervals of a paused process."""
        known = self._open.get(process, {})
        for cell in list(known):
            self._close_interval(known, cell, self._timeline.now)

    def ended(self, process: SimulatedProcess) -> None:
        """Stop tracking a crashed process."""
        self.paused(process)
        self._watched.pop(process, None)

    def _update_interval(
        self, process: SimulatedProcess, known: dict[GrainCell, Interval], cell: GrainCell, now: float
    ) -> bool:
        """Extend, close or open the interval of `cell`. Return True if it can act now."""
        until = self._may_act_until(process, cell)
        interval = known.get(cell)
        if interval is not None:
            if now < interval.ended and until > now:
                interval.ended = until
                return True
            self._close_interval(known, cell, now)
        if until <= now:
            return False
        interval = known[cell] = Interval(
            cell.kind, cell.identity, cell.token, member=cell.system.id, began=now, ended=until
        )
        self._history.intervals.append(interval)
        return True

    def _may_act_until(self, process: SimulatedProcess, cell: GrainCell) -> float:
        if cell.is_stopped:
            return 0.0
        fence = cell.fence
        return FOREVER if fence is None else process.true_time(fence.valid_until)

    def _close_interval(self, known: dict[GrainCell, Interval], cell: GrainCell, now: float) -> None:
        interval = known.pop(cell)
        interval.ended = min(interval.ended, now)


# Linearizability check: Wing and Gong's algorithm with Lowe's cache.
#
# An operation takes effect at one instant between its invocation and its response. One without a response may take
# effect at any later time, or never. A depth-first search extends the order with each operation that may come next: one
# that was invoked before every other remaining operation had responded. The cache skips any combination of ordered
# operations and model state that was already visited.


STEPS_MAX: Final = 200_000
"""Search limit. Histories with many unacknowledged operations have too many possible orders."""


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation with its invocation time, response time and result."""

    what: Hashable
    began: float
    ended: float
    answer: Any = None
    is_answered: bool = True


@dataclass(frozen=True, slots=True)
class Model:
    """The sequential specification of an object.

    `step(state, what)` returns the next state and the result.
    """

    initial: Hashable
    step: Callable[[Any, Any], tuple[Hashable, Any]]


type _State = tuple[int, Hashable]


def is_linearizable(operations: Sequence[Operation], model: Model) -> bool | None:
    """Return whether the operations are linearizable, or None if that is undecided after `STEPS_MAX` steps.

    This is a depth-first search for a sequential order in which `model` gives the observed responses. Each step appends
    one operation. An operation without a response may never have run, so the order need not include it.
    """
    ordered = sorted(operations, key=lambda made: made.began)
    # `answered` and `placed` are sets of operations, in which bit n stands for `ordered[n]`.
    answered = sum(1 << number for number, made in enumerate(ordered) if made.is_answered)
    seen: set[_State] = set()
    stack: list[_State] = [(0, model.initial)]
    while stack:
        placed, state = stack.pop()
        are_all_answered_placed = placed & answered == answered
        if are_all_answered_placed:
            return True
        if (placed, state) in seen:
            continue
        seen.add((placed, state))
        if len(seen) > STEPS_MAX:
            return None
        # An operation cannot come next if another remaining operation responded before it started.
        first_end = FOREVER
        possible: list[int] = []
        lowest_clear_bit = ~placed & (placed + 1)
        first_unplaced = lowest_clear_bit.bit_length() - 1
        for number in range(first_unplaced, len(ordered)):
            if ordered[number].began > first_end:
                break
            is_placed = placed >> number & 1
            if not is_placed:
                first_end = min(first_end, ordered[number].ended)
                possible.append(number)
        for number in possible:
            operation = ordered[number]
            after, answer = model.step(state, operation.what)
            if operation.began <= first_end and (not operation.is_answered or answer == operation.answer):
                stack.append((placed | 1 << number, after))
    return False


def _counter_step(state: int, what: Any) -> tuple[int, int]:
    return (state + what[1], state + what[1]) if what[0] == "add" else (state, state)


def _register_step(state: Any, what: Any) -> tuple[Any, Any]:
    return (what[1], what[1]) if what[0] == "write" else (state, state)


COUNTER: Final = Model(0, _counter_step)
"""A counter with the operations ("add", n) and ("read",). Both return the total."""

REGISTER: Final = Model(None, _register_step)
"""A register with the operations ("write", value) and ("read",). Both return the value."""
