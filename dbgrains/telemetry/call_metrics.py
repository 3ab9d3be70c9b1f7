"""Measure the number and duration of the calls that this member runs.

    Cluster("shop", kinds=[Cart], extensions=[CallMetrics()])

This is an opt-in extension because it intercepts every call. `metrics` exposes the data as one histogram by kind,
method and outcome. `opentelemetry.observe` also records each call in OpenTelemetry.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Final, Literal

from dbgrains.core.grains.method import InvalidValue
from dbgrains.management.member.call_meter import Measured
from dbgrains.management.member.call_outcome import CallOutcome, is_job_timeout, outcome_of
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.core.activation.methods.interceptor import Request
lazy from dbgrains.core.activation.methods.method_handler import Around
lazy from dbgrains.core.activation.typed_cell import TypedCell
lazy from dbgrains.core.grains.method import GrainMethod

Outcome = Literal["ok", "error", "cancelled"]

_LABELS: Final[dict[CallOutcome, Outcome]] = {
    CallOutcome.OK: "ok",
    CallOutcome.REJECTED: "error",  # applications' alerts rely on this label
    CallOutcome.FAILED: "error",
    CallOutcome.CANCELLED: "cancelled",
}

type Listener = Callable[[str, float, str], None]
"""Called after each call with the method (`cart/add`), the duration in seconds, and the error type or ""."""

BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""Upper bounds of the buckets: OpenTelemetry's RPC defaults, plus two smaller ones for fast methods."""

METHODS_MAX: Final = 1_000
"""Cardinality limit for methods. Further methods are aggregated as `OTHER`."""

ERROR_TYPES_MAX: Final = 100
"""Cardinality limit for error types. Further types are reported as `OTHER`."""

OTHER: Final = "_OTHER"


class DurationHistogram:
    """A histogram of call durations, with the buckets in `BOUNDS_S`."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """Non-cumulative count of each bucket. The last entry counts the calls above the largest bound."""
        self.sum_s = 0.0

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s


type _Outcomes = defaultdict[Outcome, DurationHistogram]


class CallMetrics:
    """An extension that measures how long the grain methods on this member run.

    The duration excludes routing, activation and time in the mailbox.
    """

    def __init__(self) -> None:
        self.listeners: list[Listener] = []
        self._methods: dict[tuple[str, str], _Outcomes] = {}
        self._error_types: set[str] = set()

    async def start(self, cluster: Cluster) -> None:
        """Do nothing: no setup is needed."""

    async def stop(self) -> None:
        """Do nothing."""

    def around_request(self, request: Request) -> Request:
        """Return `request` unchanged."""
        return request

    def around_method(self, method: GrainMethod) -> Around:
        key = (method.kind, method.name)
        if key not in self._methods and len(self._methods) >= METHODS_MAX:
            key = (OTHER, OTHER)
        outcomes = self._methods.setdefault(key, defaultdict(DurationHistogram))
        name = "/".join(key) if key[0] != OTHER else OTHER

        def around(context: TypedCell, _: Headers) -> AbstractContextManager[object]:
            return Measured(partial(self._ended, outcomes, name), context.system.stopwatch)

        return around

    def read(self) -> Iterable[tuple[dict[str, str], DurationHistogram]]:
        """Return the histograms with their labels. Safe to call from another thread."""
        return [
            ({"kind": kind, "method": method, "outcome": outcome}, histogram)
            for (kind, method), outcomes in list(self._methods.items())
            for outcome, histogram in list(outcomes.items())
        ]

    def _ended(self, outcomes: _Outcomes, name: str, duration_s: float, error: BaseException | None) -> None:
        outcome = outcome_of(error)
        if outcome is CallOutcome.REDIRECTED:
            return
        outcomes[_LABELS[outcome]].add(duration_s)
        if self.listeners:
            error_type = "" if error is None or outcome is CallOutcome.OK else self._counted_type(error)
            for listener in self.listeners:
                listener(name, duration_s, error_type)

    def _counted_type(self, error: BaseException) -> str:
        """Return the error's type, or `OTHER` once `ERROR_TYPES_MAX` types have been seen."""
        found = error_type_of(error)
        if found in self._error_types or len(self._error_types) < ERROR_TYPES_MAX:
            self._error_types.add(found)
            return found
        return OTHER


def error_type_of(error: BaseException) -> str:
    """Return the class name of an error, for OpenTelemetry's `error.type`."""
    if is_job_timeout(error):
        return TimeoutError.__qualname__
    return type(error.error if isinstance(error, InvalidValue) else error).__qualname__
