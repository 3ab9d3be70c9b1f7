"""Load: increments counters as fast as they answer, and checks afterwards that no acknowledged increment is missing.

Each counter has its own caller, so that a member that is away delays only its own counters. Only a limited number of
calls is under way at a time. A call that takes long no longer counts for that limit, because it only waits for a
member: otherwise the counters of a dead member would soon stop all others.

`Ledger` has the promises that were made to callers, `Latencies` the times, and `DemoReport` the results of the demo.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from typing import TYPE_CHECKING, Any, Final

from dbgrains.demo.counter import KIND, CounterValue, Increment
from dbgrains.errors import DbgrainsError, Outcome

if TYPE_CHECKING:
    from dbgrains.api.cluster import Cluster


WINDOW: Final = 64

SLOW_S: Final = 0.1

PAUSE_AFTER_ERROR_S: Final = 0.2

REQUEST_TIMEOUT_S: Final = 10.0
"""Timeout of a call: longer than a fail-over, so that callers see a slow answer instead of an error."""

BUCKETS_PER_DOUBLING: Final = 8
"""Neighbouring buckets differ by 9 %, which is precise enough for the demo."""

SMALLEST_S: Final = 10e-6

BUCKETS: Final = 27 * BUCKETS_PER_DOUBLING
"""Number of buckets: enough for 20 minutes."""


class Load:
    """Callers for `counters`, from `start` until `stop`."""

    def __init__(
        self,
        cluster: Cluster,
        counters: Sequence[str],
        ledger: Ledger,
        *,
        on_answer: Callable[[str, str], None] | None = None,
    ) -> None:
        """`on_answer` is called with counter and member id for each acknowledged increment."""
        self.progress = LoadProgress()
        self._cluster = cluster
        self._counters = counters
        self._ledger = ledger
        self._on_answer = on_answer
        self.window = asyncio.Semaphore(WINDOW)
        self.waiting = 0
        """Number of calls that have taken longer than `SLOW_S` and still wait."""
        self._stopping = False
        self._interval = Latencies()
        self._callers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._callers = [asyncio.create_task(self._call_on(counter)) for counter in self._counters]

    async def stop(self) -> None:
        """Finish the calls under way, then stop."""
        self._stopping = True
        for _ in self._counters:
            self.window.release()  # wake the callers that wait, so that they end
        await asyncio.gather(*self._callers)

    async def abort(self) -> None:
        """Cancel the calls under way; their outcome is unknown."""
        for caller in self._callers:
            caller.cancel()
        await asyncio.gather(*self._callers, return_exceptions=True)

    def take_latencies(self) -> Latencies:
        """The latencies since the last call of this method."""
        taken, self._interval = self._interval, Latencies()
        return taken

    async def _call_on(self, counter: str) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self.window.acquire()
            if self._stopping:
                return
            place = _CallSlot(self)
            slow = loop.call_later(SLOW_S, place.wait_outside)
            started = loop.time()
            try:
                answered = await self._increment(counter)
            finally:
                slow.cancel()
                place.leave()
            if answered:
                self.progress.latencies.add(loop.time() - started)
                self._interval.add(loop.time() - started)
            elif not self._stopping:
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _increment(self, counter: str) -> bool:
        try:
            reply = await self._cluster.request(counter, KIND, Increment(), timeout=REQUEST_TIMEOUT_S)
        except DbgrainsError as error:
            self._ledger.failed(counter, error)
            self.progress.errors[type(error).__name__] += 1
            return False
        except asyncio.CancelledError:
            self._ledger.abandoned(counter)
            raise
        assert isinstance(reply, CounterValue)
        self._ledger.acknowledge(counter)
        self.progress.places[counter] = reply.member_id
        if self._on_answer is not None:
            self._on_answer(counter, reply.member_id)
        return True


class _CallSlot:
    """A call that counts for the limit at first, and no longer once it is slow."""

    __slots__ = ("_in_window", "_load")

    def __init__(self, load: Load) -> None:
        self._load = load
        self._in_window = True

    def wait_outside(self) -> None:
        """Let another call begin in the place of this slow one."""
        self._in_window = False
        self._load.waiting += 1
        self._load.window.release()

    def leave(self) -> None:
        if self._in_window:
            self._load.window.release()
        else:
            self._load.waiting -= 1


class Latencies:
    """Latencies of calls, counted in buckets: the memory stays the same for any number of calls."""

    def __init__(self) -> None:
        self._counts = [0] * BUCKETS
        self.count = 0
        self.longest_s = 0.0

    def add(self, seconds: float) -> None:
        bucket = math.ceil(math.log2(max(seconds, SMALLEST_S) / SMALLEST_S) * BUCKETS_PER_DOUBLING)
        self._counts[min(bucket, BUCKETS - 1)] += 1
        self.count += 1
        self.longest_s = max(self.longest_s, seconds)

    def quantile_s(self, fraction: float) -> float:
        """The upper bound of the bucket with this quantile; 0 while there are no calls."""
        wanted, seen = fraction * self.count, 0
        for bucket, count in enumerate(self._counts):
            seen += count
            if count and seen >= wanted:
                return min(SMALLEST_S * float(2 ** (bucket / BUCKETS_PER_DOUBLING)), self.longest_s)
        return 0.0

    def __repr__(self) -> str:
        return f"Latencies({self.count}, p50={self.quantile_s(0.5):.6f}, p99={self.quantile_s(0.99):.6f})"


@dataclass
class LoadProgress:
    """Counts of what the callers have seen so far."""

    latencies: Latencies = field(default_factory=Latencies)
    places: dict[str, str] = field(default_factory=dict)
    """The member id of the last answer, by counter."""
    errors: Counter[str] = field(default_factory=Counter)
    """Number of errors by class."""


class Ledger:
    """The outcome of increments by counter, as callers were told.

    Each increment ends in one of three ways: acknowledged, certainly not done, or unknown (it may have run). The value
    of a counter is right when it has all acknowledged increments, and beyond them at most the unknown ones.
    """

    def __init__(self, starting_values: Mapping[str, int] | None = None) -> None:
        """`starting_values` are the values before the first call."""
        self._starting = dict(starting_values or {})
        self._acknowledged: Counter[str] = Counter()
        self._unknown: Counter[str] = Counter()
        self.not_done = 0

    @property
    def acknowledged(self) -> int:
        return self._acknowledged.total()

    @property
    def unknown(self) -> int:
        return self._unknown.total()

    def counters(self) -> set[str]:
        return self._starting.keys() | self._acknowledged.keys() | self._unknown.keys()

    def acknowledge(self, counter: str) -> None:
        self._acknowledged[counter] += 1

    def failed(self, counter: str, error: Exception) -> None:
        """Note an increment that failed. Only an error that says "not started" proves that nothing was done."""
        certain = isinstance(error, DbgrainsError) and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED)
        if certain:
            self.not_done += 1
        else:
            self._unknown[counter] += 1

    def abandoned(self, counter: str) -> None:
        """Note an increment whose caller has stopped waiting."""
        self._unknown[counter] += 1

    def check(self, values: Mapping[str, int]) -> list[Discrepancy]:
        """Find the counters that have too small or too large a value. A missing counter counts as 0."""
        found = []
        for counter in sorted(self.counters() | values.keys()):
            value = values.get(counter, 0)
            acknowledged = self._starting.get(counter, 0) + self._acknowledged[counter]
            if not acknowledged <= value <= acknowledged + self._unknown[counter]:
                found.append(Discrepancy(counter, value, acknowledged, self._unknown[counter]))
        return found


@dataclass(frozen=True, slots=True)
class Discrepancy:
    """A counter whose value breaks a promise."""

    counter: str
    value: int
    acknowledged: int
    unknown: int

    def __str__(self) -> str:
        least, most = self.acknowledged, self.acknowledged + self.unknown
        expected = str(least) if least == most else f"{least} to {most}"
        return f"counter {self.counter!r} holds {self.value}, expected {expected}"


@dataclass
class DemoReport:
    """The results of the demo: for the screen, for `--json`, and for the exit code."""

    members: int
    counters: int
    spread: dict[str, int]
    """Number of counters by member name, before the kill."""
    seconds: float = 0.0
    """Time for which the counters were incremented after all of them were active."""
    calls_per_s: float = 0.0
    """Acknowledged increments per second in that time, including the outage."""
    acknowledged: int = 0
    not_done: int = 0
    unknown: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    latency_p50_ms: float = 0.0
    latency_p99_ms: float = 0.0
    killed: str = ""
    counters_of_killed: int = 0
    back_elsewhere: int = 0
    first_back_s: float | None = None
    """Time from the SIGKILL to the first answer of one of its counters."""
    last_back_s: float | None = None
    given_up_s: float | None = None
    """Time from the SIGKILL until the client learned that the members had blocked it."""
    replaced_s: float | None = None
    """Time from the start of the process that replaces it until that had joined."""
    healed_s: float | None = None
    """Time from then until all members agreed on the list of members with the new one."""
    newcomers_of_healed: int = 0
    """Counters that were called for the first time after that and are on the new member."""
    sum_of_counters: int = 0
    discrepancies: list[str] = field(default_factory=list)
    """Counters with too small or too large a value; each is a broken promise."""
    news_published: int = 0
    """Messages to the topic that were delivered, according to the answers that their producer got."""
    news_missing: int = 0
    """Delivered messages that did not arrive; each is a broken promise."""
    news_repeated: int = 0
    exit_codes: dict[str, int] = field(default_factory=dict)
    """Exit codes of the members that were asked to leave."""

    @property
    def ok(self) -> bool:
        """True if all acknowledged increments are there, all counters came back, and all members left in order."""
        return (
            not self.discrepancies
            and not self.news_missing
            and self.acknowledged > 0
            and self.back_elsewhere == self.counters_of_killed
            and self.healed_s is not None
            and all(code == 0 for code in self.exit_codes.values())
        )

    def as_json(self) -> dict[str, Any]:
        figures = {name: round(value, 3) if isinstance(value, float) else value for name, value in asdict(self).items()}
        return {"ok": self.ok, **figures}
