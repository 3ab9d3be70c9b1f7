"""CallMetrics: counts the calls that this member runs, and how long they take.

    Cluster("shop", kinds=[Cart], extensions=[CallMetrics()])

An extension, because it has to look at each call. What it has counted is in the catalogue (`metrics`) as one histogram
by kind, method and outcome. `opentelemetry.observe` lets it record each call there as well.
"""

from __future__ import annotations

import asyncio
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import TYPE_CHECKING, Final, Literal, TypeAlias

from dbgrains.activation.job_attempt import JobSuspended
from dbgrains.grains.method import InvalidValue
from dbgrains.management.member.call_meter import Measured

if TYPE_CHECKING:
    from dbgrains.activation.activation import TypedCell
    from dbgrains.activation.interceptor import Around, Request
    from dbgrains.actor.process import Headers
    from dbgrains.api.cluster import Cluster
    from dbgrains.grains.method import GrainMethod

Outcome: TypeAlias = Literal["ok", "error", "cancelled"]

Listener: TypeAlias = Callable[[str, float, str], None]
"""Called after each call with the method (`cart/add`), its duration in seconds, and the type of its error or ''."""

BOUNDS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.075, 0.1, 0.25, 0.5, 0.75, 1.0, 2.5, 5.0, 7.5, 10.0)
"""Upper bounds of the buckets: those of OpenTelemetry's conventions for RPC, and two for methods that never wait."""

METHODS_MAX: Final = 1_000
"""Methods with figures of their own. Those of further kinds are counted together, as `OTHER`."""

ERROR_TYPES_MAX: Final = 100
"""Types of errors that listeners are told by name. Further ones are told as `OTHER`."""

OTHER: Final = "_OTHER"


class DurationHistogram:
    """Durations of calls, counted in buckets."""

    __slots__ = ("counts", "sum_s")

    def __init__(self) -> None:
        self.counts = [0] * (len(BOUNDS_S) + 1)
        """Calls up to each bound and above the one before. The last ones took longer than any bound."""
        self.sum_s = 0.0

    def add(self, duration_s: float) -> None:
        self.counts[bisect_left(BOUNDS_S, duration_s)] += 1
        self.sum_s += duration_s


_Outcomes: TypeAlias = defaultdict[Outcome, DurationHistogram]


class CallMetrics:
    """Extension that measures the methods of the grains on this member, from their first line to their end.

    The time before that, in which a call finds its grain and waits in the mailbox, does not count.
    """

    def __init__(self) -> None:
        self.listeners: list[Listener] = []
        self._methods: dict[tuple[str, str], _Outcomes] = {}
        self._error_types: set[str] = set()

    async def start(self, cluster: Cluster) -> None:
        """Do nothing: it works from the first call on."""

    async def stop(self) -> None:
        """Do nothing."""

    def around_request(self, request: Request) -> Request:
        """Leave requests as they are."""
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
        """Return what was counted, by labels. May be called from another thread."""
        return [
            ({"kind": kind, "method": method, "outcome": outcome}, histogram)
            for (kind, method), outcomes in list(self._methods.items())
            for outcome, histogram in list(outcomes.items())
        ]

    def _ended(self, outcomes: _Outcomes, name: str, duration_s: float, error: BaseException | None) -> None:
        if isinstance(error, GeneratorExit | JobSuspended):  # a stream was closed, or a job waits
            error = None
        outcome: Outcome = (
            "ok" if error is None else "cancelled" if isinstance(error, asyncio.CancelledError) else "error"
        )
        outcomes[outcome].add(duration_s)
        if self.listeners:
            error_type = "" if error is None else self._counted_type(error)
            for listener in self.listeners:
                listener(name, duration_s, error_type)

    def _counted_type(self, error: BaseException) -> str:
        """The type of an error, or `OTHER` for those beyond the first `ERROR_TYPES_MAX`."""
        found = error_type_of(error)
        if found in self._error_types or len(self._error_types) < ERROR_TYPES_MAX:
            self._error_types.add(found)
            return found
        return OTHER

    def __repr__(self) -> str:
        return f"CallMetrics(methods={len(self._methods)})"


def error_type_of(error: BaseException) -> str:
    """The type of an error as OpenTelemetry's `error.type`: the name of its class."""
    return type(error.error if isinstance(error, InvalidValue) else error).__qualname__
