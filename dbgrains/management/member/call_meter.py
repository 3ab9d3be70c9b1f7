"""CallMeter: samples the grain calls on one member while an operator is watching.

The first query wraps each method in a timer, and the timers are removed `KEEP_S` after the last query, so unwatched
members pay nothing. Only the first `CALLS_MAX` calls of each second are measured, and the rates are extrapolated from
them. The overhead is therefore the same at a thousand calls per second as at a hundred thousand.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from heapq import nlargest
from types import TracebackType
from typing import Final, NamedTuple

from dbgrains.core.activation.methods.interceptor import begin_around, end_around
from dbgrains.core.activation.methods.producer import GrainProducer
from dbgrains.core.grains.internal_kinds import internal_kind_names
from dbgrains.core.grains.kind import ClusterKind
from dbgrains.management.member.call_outcome import CallOutcome, outcome_of
from dbgrains.management.member.messages import ROWS_MAX, GrainRow, MethodRow
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.methods.method_handler import Around, MethodHandler
lazy from dbgrains.core.activation.typed_cell import TypedCell

SECOND_S: Final = 1.0

SECONDS_KEPT: Final = 10
"""The length of the window over which rates and durations are computed."""

CALLS_MAX: Final = 500

KEEP_S: Final = 15.0
"""The time after the last query at which sampling stops."""


class MeasuredCall(NamedTuple):
    kind: str
    identity: str
    method: str
    duration_s: float
    has_failed: bool
    was_rejected: bool = False
    """True if the method raised a GrainError with a custom code or `keep_class`, which is not counted as a failure."""


class SecondOfCalls:
    """The sample of calls that finished in about one second."""

    def __init__(self, began_at: float) -> None:
        self.began_at = began_at
        self.calls: list[MeasuredCall] = []
        self.lasted_s = 0.0
        """The actual length of the interval. 0 until it has ended."""
        self.measured_s = 0.0
        """Time until `CALLS_MAX` was reached; 0 before that."""

    @property
    def weight(self) -> float:
        """The number of calls that each sampled call represents."""
        return self.lasted_s / self.measured_s if self.measured_s else 1.0


class CallFigures(NamedTuple):
    """The summary of the window."""

    measured_s: float = 0.0
    calls_per_s: float = 0.0
    errors_per_s: float = 0.0
    methods: list[MethodRow] = []  # noqa: RUF012  a NamedTuple's default, never changed
    busiest: list[GrainRow] = []  # noqa: RUF012
    slowest: list[GrainRow] = []  # noqa: RUF012


class CallMeter:
    def __init__(self, system: ActorSystem, kinds: Collection[ClusterKind]) -> None:
        self._system = system
        self._producers = [producer for kind in kinds if isinstance(producer := kind.props.producer, GrainProducer)]
        self._internal_kinds = internal_kind_names(kinds)
        self._around: dict[MethodHandler, Around] = {}
        """The installed timer of each method."""
        self._receive_timers = {
            producer.kind: self._measure(producer.kind.name, "on_receive") for producer in self._producers
        }
        self._seconds: deque[SecondOfCalls] = deque(maxlen=SECONDS_KEPT)
        self._second: SecondOfCalls | None = None
        """The current sample. None while sampling is off."""
        self._timer: asyncio.TimerHandle | None = None
        self._asked_at = 0.0
        self._figures: CallFigures | None = CallFigures()
        """Cached until the next sample is complete."""

    def figures(self) -> CallFigures:
        """Return the summary, and start or prolong the sampling."""
        self._asked_at = self._system.stopwatch()
        if self._second is None:
            self._begin_second()
        if self._figures is None:
            self._figures = summarize(self._seconds, self._internal_kinds)
        return self._figures

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._remove_method_timers()
        self._second = None
        self._seconds.clear()
        self._figures = CallFigures()

    def _begin_second(self) -> None:
        self._second = SecondOfCalls(self._system.stopwatch())
        self._timer = asyncio.get_running_loop().call_later(SECOND_S, self._end_second)
        for producer in self._producers:
            producer.kind.around_receive[self] = self._receive_timers[producer.kind]
            for handler in producer.handlers():
                if handler not in self._around:  # a kind may create handlers later
                    around = self._around[handler] = self._measure(producer.kind.name, handler.method.name)
                    begin_around(handler, around)

    def _end_second(self) -> None:
        second, now = self._second, self._system.stopwatch()
        assert second is not None
        if now - self._asked_at > KEEP_S:
            self.stop()
            return
        second.lasted_s = now - second.began_at
        self._seconds.append(second)
        self._figures = None
        self._begin_second()

    def _remove_method_timers(self) -> None:
        for handler, around in self._around.items():
            end_around(handler, around)
        self._around.clear()
        for kind in self._receive_timers:
            kind.around_receive.pop(self, None)

    def _measure(self, kind: str, method: str) -> Around:
        def around(context: TypedCell, _: Headers) -> AbstractContextManager[object]:
            if context.system is not self._system:  # another cluster of this process has the same class
                return nullcontext()
            return Measured(partial(self._record_call, kind, context.identity, method), self._system.stopwatch)

        return around

    def _record_call(
        self, kind: str, identity: str, method: str, duration_s: float, error: BaseException | None
    ) -> None:
        second, outcome = self._second, outcome_of(error)
        if second is None or second.measured_s or outcome is CallOutcome.REDIRECTED:
            return
        has_failed, was_rejected = outcome is CallOutcome.FAILED, outcome is CallOutcome.REJECTED
        second.calls.append(MeasuredCall(kind, identity, method, duration_s, has_failed, was_rejected))
        if len(second.calls) >= CALLS_MAX:
            # Keep it above 0 even if the clock has not advanced: 0 means that the sample is not full.
            second.measured_s = max(self._system.stopwatch() - second.began_at, 1e-6)
            self._remove_method_timers()


class Measured:
    """A context manager that passes its duration and its exception to `ended`."""

    __slots__ = ("_began_at", "_record_call", "_stopwatch")

    def __init__(self, ended: Callable[[float, BaseException | None], None], stopwatch: Callable[[], float]) -> None:
        self._record_call = ended
        self._stopwatch = stopwatch

    def __enter__(self) -> None:
        self._began_at = self._stopwatch()

    def __exit__(self, _: object, error: BaseException | None, __: TracebackType | None) -> None:
        self._record_call(self._stopwatch() - self._began_at, error)


def summarize(seconds: Sequence[SecondOfCalls], internal_kinds: Collection[str] = ()) -> CallFigures:
    """Compute the rates and durations of these samples."""
    lasted_s = sum(second.lasted_s for second in seconds)
    if not lasted_s:
        return CallFigures()
    methods: defaultdict[tuple[str, str], list[tuple[float, MeasuredCall]]] = defaultdict(list)
    counts: defaultdict[tuple[str, str], float] = defaultdict(float)
    longest: defaultdict[tuple[str, str], float] = defaultdict(float)
    for second in seconds:
        weight = second.weight
        for call in second.calls:
            methods[call.kind, call.method].append((weight, call))
            grain = call.kind, call.identity
            counts[grain] += weight
            longest[grain] = max(longest[grain], call.duration_s)

    def rows(figures: Mapping[tuple[str, str], float]) -> list[GrainRow]:
        # Ranked separately, or the long polls for the results of runs would displace the application's grains.
        own = (grain for grain in figures if grain[0] not in internal_kinds)
        internal = (grain for grain in figures if grain[0] in internal_kinds)
        shown = [grain for group in (own, internal) for grain in nlargest(ROWS_MAX, group, key=figures.__getitem__)]
        return [GrainRow(*grain, counts[grain] / lasted_s, longest[grain]) for grain in shown]

    found = [_method_row(*method, calls, lasted_s) for method, calls in methods.items()]
    return CallFigures(
        measured_s=lasted_s,
        calls_per_s=sum(row.calls_per_s for row in found),
        errors_per_s=sum(row.errors_per_s for row in found),
        methods=sorted(found, key=lambda row: row.calls_per_s, reverse=True),
        busiest=rows(counts),
        slowest=rows(longest),
    )


def _method_row(kind: str, method: str, calls: Sequence[tuple[float, MeasuredCall]], lasted_s: float) -> MethodRow:
    durations = sorted(call.duration_s for _, call in calls)
    return MethodRow(
        kind,
        method,
        calls_per_s=sum(weight for weight, _ in calls) / lasted_s,
        errors_per_s=sum(weight for weight, call in calls if call.has_failed) / lasted_s,
        p50_s=durations[len(durations) // 2],
        p99_s=durations[int(0.99 * len(durations))],
        refusals_per_s=sum(weight for weight, call in calls if call.was_rejected) / lasted_s,
    )
