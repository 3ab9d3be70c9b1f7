"""History of a run: which activations could act when, which calls were made, what was answered.

A `Watcher` looks at each member after each round of its event loop. Nothing can change between two rounds but
the time, so the intervals in which an activation could act are exact: from the moment at which its gate was seen
open to the moment at which it was shut, ran out by itself, or its process was stopped.

Nothing is judged here; `checkers` reads the history when the run is over.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Hashable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from dbgrains.errors import Outcome, RequestError
from dbgrains.testing.simulation.table import States
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.api.cluster import Cluster

FOREVER = float("inf")


@dataclass(slots=True)
class Interval:
    """A time during which one activation could act."""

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
    """A turn began: the moment at which an activation certainly acted."""

    at: float
    kind: str
    identity: str
    token: int
    member: str
    call: int
    """The call that it serves; 0 when it serves none."""


@dataclass(slots=True)
class Call:
    """A client's request, and what became of it."""

    number: int
    client: str
    kind: str
    identity: str
    operation: Any
    began: float
    timeout_s: float = 1.0
    """Time after which it has ended, one way or the other."""

    ended: float = FOREVER
    ends: int = 0
    answer: Any = None
    error: str = ""
    started: bool | None = None
    """True if the call was run; None if that is unknown."""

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
    """A fault, or something else worth knowing when reading what happened."""

    at: float
    text: str


@dataclass(frozen=True, slots=True)
class Violation:
    """A promise that was broken."""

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
        """Events of the states of grains in the database."""

        self.violations: list[Violation] = []
        """Violations that were found during the run: exceptions that no code consumed, and those that a story reports.
        """
        self.ended_at = FOREVER
        self._timeline = timeline

    def note(self, text: str) -> None:
        """Remember that something happened."""
        self.notes.append(Note(self._timeline.now, text))

    def violation(self, rule: str, text: str) -> None:
        """Remember that a promise was broken."""
        self.violations.append(Violation(rule, text, self._timeline.now))

    def begin(self, client: str, kind: str, identity: str, operation: Any, timeout_s: float = 1.0) -> Call:
        """A request leaves, which has so much time."""
        call = Call(len(self.calls) + 1, client, kind, identity, operation, self._timeline.now, timeout_s)
        self.calls.append(call)
        return call

    def turn(self, context: GrainCell, call: int = 0) -> None:
        """Note that a grain acts. Called by the grain at the beginning of a turn."""
        if self.ended_at < FOREVER:
            return  # the simulation cancels what is left, also in processes that have crashed
        self.turns.append(
            Turn(self._timeline.now, context.kind, context.identity, context.token, context.system.id, call)
        )

    def unconsumed(self, process: SimulatedProcess) -> None:
        """Add exceptions that no code of a process consumed, as violations."""
        errors, process.errors = process.errors, []
        for error in errors:
            self.violation("unconsumed exception", f"{process.name}: {error}")

    def close(self, at: float) -> None:
        """End the history: nothing happens any more."""
        self.ended_at = at
        for interval in self.intervals:
            interval.ended = min(interval.ended, at)

    def fingerprint(self) -> str:
        """Equal for two runs in which the same things happened at the same times."""
        digest = hashlib.blake2b(digest_size=12)
        for part in (self.intervals, self.turns, self.calls, self.notes, self.states, self.violations):
            digest.update(repr(part).encode())
        return digest.hexdigest()


class Watcher:
    """Sees in which intervals activations can act."""

    def __init__(self, history: History, timeline: Timeline) -> None:
        self._history = history
        self._timeline = timeline
        self._watched: dict[SimulatedProcess, Cluster] = {}
        self._open: dict[SimulatedProcess, dict[GrainCell, Interval]] = {}

    def watch(self, process: SimulatedProcess, cluster: Cluster) -> None:
        """Look at the activations of `cluster`, which runs in `process`."""
        self._watched[process] = cluster
        self._open[process] = {}

    def look(self, process: SimulatedProcess) -> None:
        """Note which activations can act now, and until when. Called after each round of the process's event loop."""
        cluster = self._watched.get(process)
        if cluster is None:
            return
        node = cluster._node
        known = self._open[process]
        if not known and (node is None or not node.activator.count):
            return
        now = self._timeline.now
        seen = 0
        for hosted in node.activator.kinds.values() if node is not None else ():
            for cell in hosted.active.values():
                seen += self._note(process, known, cell, now)
            for pending in hosted.pending.values():
                if pending.cell is not None:
                    seen += self._note(process, known, pending.cell, now)
        if seen < len(known):  # some are gone
            cells = set(node.activator.cells()) if node is not None else set()
            for cell in [cell for cell in known if cell not in cells or not self._until(process, cell) > now]:
                self._end(known, cell, now)

    def paused(self, process: SimulatedProcess) -> None:
        """Note that a process stands still, so that nothing acts in it."""
        known = self._open.get(process, {})
        for cell in list(known):
            self._end(known, cell, self._timeline.now)

    def ended(self, process: SimulatedProcess) -> None:
        """The process crashed."""
        self.paused(process)
        self._watched.pop(process, None)

    def _note(self, process: SimulatedProcess, known: dict[GrainCell, Interval], cell: GrainCell, now: float) -> bool:
        until = self._until(process, cell)
        interval = known.get(cell)
        if interval is not None:
            if now < interval.ended and until > now:
                interval.ended = until
                return True
            self._end(known, cell, now)
        if until <= now:
            return False
        interval = known[cell] = Interval(cell.kind, cell.identity, cell.token, cell.system.id, now, until)
        self._history.intervals.append(interval)
        return True

    def _until(self, process: SimulatedProcess, cell: GrainCell) -> float:
        if cell.is_stopped:
            return 0.0
        gate = cell.gate
        return FOREVER if gate is None else process.true_time(gate.valid_until)

    def _end(self, known: dict[GrainCell, Interval], cell: GrainCell, now: float) -> None:
        interval = known.pop(cell)
        interval.ended = min(interval.ended, now)


# Is there an order of these operations that explains all answers?
#
# An operation takes effect at one instant between its call and its answer; one that was never answered may take
# effect at any time after its call, or never. The search tries, at each step, every operation that may come next
# (none that is not placed yet was answered before it was called), and never looks twice at the same set of placed
# operations with the same state (Wing and Gong's algorithm with Lowe's cache).


STEPS_MAX: Final = 200_000
"""Number of steps after which the question stays open: histories with many operations that were never answered have too
many orders."""


@dataclass(frozen=True, slots=True)
class Operation:
    """Question and answer, with the times of both."""

    what: Hashable
    began: float
    ended: float
    answer: Any = None
    is_answered: bool = True


@dataclass(frozen=True, slots=True)
class Model:
    """Model of an object that handles one operation after the other.

    `step(state, what)` gives the next state and the answer.
    """

    initial: Hashable
    step: Callable[[Any, Any], tuple[Hashable, Any]]


_State: TypeAlias = tuple[int, Hashable]


def is_linearizable(operations: Sequence[Operation], model: Model) -> bool | None:
    """None when that cannot be found out within `STEPS_MAX` steps."""
    ordered = sorted(operations, key=lambda one: one.began)
    answered = sum(1 << number for number, one in enumerate(ordered) if one.is_answered)
    seen: set[_State] = set()
    stack: list[_State] = [(0, model.initial)]
    while stack:
        placed, state = stack.pop()
        if placed & answered == answered:
            return True
        if (placed, state) in seen:
            continue
        seen.add((placed, state))
        if len(seen) > STEPS_MAX:
            return None
        # An operation that began after the first end among those that are not placed cannot come next.
        first_end, possible = FOREVER, list[int]()
        for number in range((~placed & placed + 1).bit_length() - 1, len(ordered)):
            if ordered[number].began > first_end:
                break
            if not placed >> number & 1:
                first_end = min(first_end, ordered[number].ended)
                possible.append(number)
        for number in possible:
            one = ordered[number]
            after, answer = model.step(state, one.what)
            if one.began <= first_end and (not one.is_answered or answer == one.answer):
                stack.append((placed | 1 << number, after))
    return False


def _counter_step(state: int, what: Any) -> tuple[int, int]:
    return (state + what[1], state + what[1]) if what[0] == "add" else (state, state)


def _register_step(state: Any, what: Any) -> tuple[Any, Any]:
    return (what[1], what[1]) if what[0] == "write" else (state, state)


COUNTER: Final = Model(0, _counter_step)
"""Operations ("add", n) and ("read",), both answered with the total."""

REGISTER: Final = Model(None, _register_step)
"""Operations ("write", value) and ("read",), both answered with the value."""
