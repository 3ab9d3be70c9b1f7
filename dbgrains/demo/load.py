"""Increment counters as fast as possible, then verify that no acknowledged increment was lost.

Each counter has its own caller, so an unavailable member delays only its own counters. `WINDOW` limits the calls in
flight. A slow call releases its slot, because calls to a dead member would otherwise fill the window and block all
others.

`Ledger` records the outcome of each call, `Latencies` their durations, and `DemoReport` the results.
"""

import asyncio
import collections
import math
import uuid
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from typing import Any, Final

from dbgrains.demo.counter import Counter, CounterValue
from dbgrains.errors import DbgrainsError, GrainError, Outcome
lazy from dbgrains.cluster.cluster import Cluster

WINDOW: Final = 64

SLOW_S: Final = 0.1

PAUSE_AFTER_ERROR_S: Final = 0.2

RETRIES: Final = 3

RETRY_PAUSE_S: Final = 1.0

REQUEST_TIMEOUT_S: Final = 30.0
"""Longer than a failover, so that callers see a slow response instead of an error."""

BUCKETS_PER_DOUBLING: Final = 8
"""Adjacent buckets differ by 9%, which is precise enough for the demo."""

SMALLEST_S: Final = 10e-6

BUCKETS: Final = 27 * BUCKETS_PER_DOUBLING
"""Enough buckets for latencies of up to 20 minutes."""


class Load:
    """Runs one caller per counter, from `start` until `stop`."""

    def __init__(
        self,
        cluster: Cluster,
        counters: Sequence[str],
        ledger: Ledger,
        *,
        uses_keys: bool = True,
        on_response: Callable[[str, str], None] | None = None,
    ) -> None:
        """`on_response` is called with the counter and the member ID for each acknowledged increment.

        `uses_keys` has calls retried after a crash. That is safe only for counters that store their idempotency keys.
        """
        self.progress = LoadProgress()
        self._cluster = cluster
        self._counters = counters
        self._ledger = ledger
        self._uses_keys = uses_keys
        self._on_response = on_response
        self.window = asyncio.Semaphore(WINDOW)
        self.waiting = 0
        """Number of calls in flight that have exceeded `SLOW_S`."""
        self._stopping = False
        self._interval = Latencies()
        self._callers: list[asyncio.Task[None]] = []

    def start(self) -> None:
        self._callers = [asyncio.create_task(self._run_caller(counter)) for counter in self._counters]

    async def stop(self) -> None:
        """Wait for the calls in flight, then stop."""
        self._stopping = True
        for _ in self._counters:
            self.window.release()  # wake the waiting callers, so that they exit
        await asyncio.gather(*self._callers)

    async def abort(self) -> None:
        """Cancel the calls in flight. Their outcome is unknown."""
        for caller in self._callers:
            caller.cancel()
        await asyncio.gather(*self._callers, return_exceptions=True)

    def take_latencies(self) -> Latencies:
        """Return and reset the latencies of the current interval."""
        taken, self._interval = self._interval, Latencies()
        return taken

    async def _run_caller(self, counter: str) -> None:
        loop = asyncio.get_running_loop()
        while True:
            await self.window.acquire()
            if self._stopping:
                return
            slot = _CallSlot(self)
            slow = loop.call_later(SLOW_S, slot.wait_outside)
            started = loop.time()
            try:
                responded = await self._increment(counter)
            finally:
                slow.cancel()
                slot.leave()
            if responded:
                self.progress.latencies.add(loop.time() - started)
                self._interval.add(loop.time() - started)
            elif not self._stopping:
                await asyncio.sleep(PAUSE_AFTER_ERROR_S)

    async def _increment(self, counter: str) -> bool:
        try:
            reply = await self._call(counter)
        except DbgrainsError as error:
            self._ledger.failed(counter, error)
            self.progress.errors[type(error).__name__] += 1
            return False
        except asyncio.CancelledError:
            self._ledger.abandoned(counter)
            raise
        self._ledger.acknowledge(counter)
        self.progress.places[counter] = reply.member_id
        if self._on_response is not None:
            self._on_response(counter, reply.member_id)
        return True

    async def _call(self, counter: str) -> CounterValue:
        """dbgrains retries after a crash. If the method itself fails, as on a Redis timeout, its key allows a retry."""
        key = uuid.uuid4().hex if self._uses_keys else None
        grain = self._cluster.grain(Counter, counter, timeout=REQUEST_TIMEOUT_S, idempotency_key=key)
        try:
            return await grain.increment()
        except GrainError:
            for _ in range(RETRIES if self._uses_keys else 0):
                self.progress.retries += 1
                await asyncio.sleep(RETRY_PAUSE_S)
                with suppress(DbgrainsError):
                    return await grain.increment()
            raise


class _CallSlot:
    """A call's slot in the concurrency window, which is released early if the call is slow."""

    __slots__ = ("_in_window", "_load")

    def __init__(self, load: Load) -> None:
        self._load = load
        self._in_window = True

    def wait_outside(self) -> None:
        """Release the slot while the call continues."""
        self._in_window = False
        self._load.waiting += 1
        self._load.window.release()

    def leave(self) -> None:
        if self._in_window:
            self._load.window.release()
        else:
            self._load.waiting -= 1


class Latencies:
    """A latency histogram with logarithmic buckets and constant memory."""

    def __init__(self) -> None:
        self._counts = [0] * BUCKETS
        self.count = 0
        self.longest_s = 0.0

    def add(self, seconds: float) -> None:
        doublings = math.log2(max(seconds, SMALLEST_S) / SMALLEST_S)
        bucket = math.ceil(doublings * BUCKETS_PER_DOUBLING)
        self._counts[min(bucket, BUCKETS - 1)] += 1
        self.count += 1
        self.longest_s = max(self.longest_s, seconds)

    def quantile_s(self, fraction: float) -> float:
        """Return the upper bound of the bucket that holds this quantile, or 0 if there are no samples."""
        wanted, seen = fraction * self.count, 0
        for bucket, count in enumerate(self._counts):
            seen += count
            if count and seen >= wanted:
                return min(SMALLEST_S * float(2 ** (bucket / BUCKETS_PER_DOUBLING)), self.longest_s)
        return 0.0


@dataclass
class LoadProgress:
    """Statistics of the load so far."""

    latencies: Latencies = field(default_factory=Latencies)
    places: dict[str, str] = field(default_factory=dict)
    """ID of the member that last responded, by counter."""
    errors: collections.Counter[str] = field(default_factory=collections.Counter)
    """Number of errors by class."""
    retries: int = 0


class Ledger:
    """The outcomes of increments by counter, as callers observed them.

    Each increment is acknowledged, known not to have run, or unknown. A counter is correct if it includes all
    acknowledged increments, plus at most the unknown ones.
    """

    def __init__(self, starting_values: Mapping[str, int] | None = None) -> None:
        """`starting_values` are the values before the first call."""
        self._starting = dict(starting_values or {})
        self._acknowledged: collections.Counter[str] = collections.Counter()
        self._unknown: collections.Counter[str] = collections.Counter()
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
        """Record a failed increment. Its outcome is unknown unless it was rejected or never started."""
        certain = isinstance(error, DbgrainsError) and error.outcome in (Outcome.NOT_STARTED, Outcome.REJECTED)
        if certain:
            self.not_done += 1
        else:
            self._unknown[counter] += 1

    def abandoned(self, counter: str) -> None:
        """Record an increment whose call was cancelled."""
        self._unknown[counter] += 1

    def check(self, values: Mapping[str, int]) -> list[Discrepancy]:
        """Return the counters whose value is too small or too large. A missing counter is treated as 0."""
        found = []
        for counter in sorted(self.counters() | values.keys()):
            value = values.get(counter, 0)
            acknowledged = self._starting.get(counter, 0) + self._acknowledged[counter]
            if not acknowledged <= value <= acknowledged + self._unknown[counter]:
                found.append(Discrepancy(counter, value, acknowledged, self._unknown[counter]))
        return found


@dataclass(frozen=True, slots=True)
class Discrepancy:
    """A counter with lost or duplicated increments."""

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
    """The results of the demo, used for the screen, `--json` and the exit code."""

    members: int
    counters: int
    spread: dict[str, int]
    """Number of counters by member name, before the kill."""
    seconds: float = 0.0
    """Duration of the load after all counters were activated."""
    calls_per_s: float = 0.0
    """Acknowledged increments per second over that duration, including the outage."""
    acknowledged: int = 0
    not_done: int = 0
    unknown: int = 0
    errors: dict[str, int] = field(default_factory=dict)
    retries: int = 0
    """Calls that the demo itself repeated with their idempotency key, after an error in the method."""
    latency_p50_ms: float = 0.0
    latency_p99_ms: float = 0.0
    killed: str = ""
    counters_of_killed: int = 0
    back_elsewhere: int = 0
    first_back_s: float | None = None
    """Time from the SIGKILL to the first response from one of the killed member's counters."""
    last_back_s: float | None = None
    given_up_s: float | None = None
    """Time from the SIGKILL until the client saw that the member was blocked."""
    replaced_s: float | None = None
    """Time that the replacement process took to start and join."""
    healed_s: float | None = None
    """Time from the replacement's join until all members agreed on the membership."""
    newcomers_of_healed: int = 0
    """Number of new counters that were then placed on the replacement."""
    sum_of_counters: int = 0
    discrepancies: list[str] = field(default_factory=list)
    """Counters with lost or duplicated increments."""
    news_published: int = 0
    """Number of topic messages that were acknowledged as delivered."""
    news_missing: int = 0
    """Number of acknowledged messages that never arrived."""
    news_repeated: int = 0
    exit_codes: dict[str, int] = field(default_factory=dict)
    """Exit codes of the members after their graceful shutdown."""

    @property
    def ok(self) -> bool:
        """True if nothing was lost, every counter failed over, and every member shut down gracefully."""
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
