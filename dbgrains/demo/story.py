"""The script of `dbgrains demo`: start members, kill one, and watch its counters fail over.

`play` starts everything, and `_Story.play` runs the steps. Members are subprocesses, and this process is the client.
The screen and the report show only what the client has observed.
"""

import asyncio
import uuid
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Final

from dbgrains.cluster.cluster import Cluster
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.demo.counter import Counter
from dbgrains.demo.databases import Databases, borrowed
from dbgrains.demo.load import DemoReport, Latencies, Ledger, Load
from dbgrains.demo.members import (
    LEASE,
    LOOKUPS,
    DemoFailedError,
    MemberProcesses,
    all_agree,
    client_cluster,
    id_of,
    member_processes,
    port_of,
    read_counters,
)
from dbgrains.demo.news import NewsFeed
from dbgrains.demo.screen import MemberLine, Screen, ScreenView
from dbgrains.errors import ConfigError

KILL_AFTER: Final = 0.4
"""Fraction of the run after which a member is killed. The remainder shows the recovery."""

RETURN_TIMEOUT_S: Final = 30.0
"""Maximum wait for the killed member's counters to fail over, regardless of `seconds`."""

NEWCOMERS_PER_MEMBER: Final = 20
"""Number of new counters per member that are activated after the killed member has been replaced."""

VIEW_INTERVAL_S: Final = 0.25


@dataclass(frozen=True)
class DemoSettings:
    members: int = 3
    counters: int = 1000
    seconds: float = 12.0
    redis_url: str | None = field(default=None, repr=False)
    """The URL of a Redis server, or None. Without any URL, an embedded server is started."""

    lookup: str = "db"
    """A name in `LOOKUPS`."""

    postgres_url: str | None = field(default=None, repr=False)

    def __post_init__(self) -> None:
        if self.members < 2:
            raise ConfigError(f"members: got {self.members}; expected at least 2, because one of them is killed")
        if self.counters < 1:
            raise ConfigError(f"counters: got {self.counters}; expected at least 1")
        if self.lookup not in LOOKUPS:
            raise ConfigError(f"lookup: got {self.lookup!r}; expected one of {', '.join(LOOKUPS)}")
        if self.postgres_url is not None and self.lookup != "db":
            raise ConfigError("--lookup applies only to Redis alone; remove it, or --postgres")
        if not 1 <= self.seconds <= 3600:
            raise ConfigError(f"seconds: got {self.seconds:g}; expected 1 to 3600")


async def play(settings: DemoSettings, screen: Screen) -> DemoReport:
    """Run the demo and return its report. All subprocesses are stopped, even after an error."""
    async with AsyncExitStack() as stack:
        name = f"demo-{uuid.uuid4().hex[:8]}"
        given = Databases(settings.redis_url, settings.postgres_url)
        used = await stack.enter_async_context(borrowed(given, name))
        if used != given:
            screen.tell(f"Started an embedded Valkey at {used.redis_url}.")
        client = client_cluster(used.redis_url, name, settings.lookup, postgres_url=used.postgres_url)
        cluster = await stack.enter_async_context(client)
        processes = await stack.enter_async_context(member_processes(used, name, settings.lookup, settings.members))
        await all_agree(cluster, processes.ids)
        screen.tell(f"{settings.members} members joined the cluster {name}, each in its own process.")
        return await _Story(settings, screen, cluster, processes).play()


class _Story:
    def __init__(self, settings: DemoSettings, screen: Screen, cluster: Cluster, processes: MemberProcesses) -> None:
        self._settings = settings
        self._screen = screen
        self._cluster = cluster
        self._processes = processes
        self._names = {id_of(process): name for name, process in processes.members.items()}
        self._counters = [f"click-counter-{number}" for number in range(settings.counters)]
        self._ledger = Ledger()
        self._load = Load(
            cluster, self._counters, self._ledger, uses_keys=settings.lookup == "db", on_response=self._on_response
        )
        self._news = NewsFeed(cluster)
        self._loop = asyncio.get_running_loop()
        self._responses = dict.fromkeys(processes.members, 0)
        self._states = dict.fromkeys(processes.members, "alive")
        self._killed = ""
        self._dead_id = ""
        self._killed_at = 0.0
        self._orphaned: set[str] = set()
        """The counters of the killed member that have not yet responded from another member."""
        self._failover_times_s: list[float] = []

    async def play(self) -> DemoReport:
        settings = self._settings
        report = DemoReport(members=settings.members, counters=settings.counters, spread={})
        self._load.start()
        watching = asyncio.create_task(self._refresh_screen())
        try:
            await self._activate_counters(report)
            await self._news.start()
            started = self._loop.time()
            acknowledged = self._ledger.acknowledged
            await self._sleep_until(started + KILL_AFTER * settings.seconds)
            self._kill(report)
            await self._wait_for_failover()
            await self._replace_killed(report)
            await self._sleep_until(started + settings.seconds)
            report.seconds = self._loop.time() - started
            report.calls_per_s = (self._ledger.acknowledged - acknowledged) / report.seconds
            await self._load.stop()
            await self._news.stop()
        finally:
            watching.cancel()
            await asyncio.gather(watching, return_exceptions=True)
            await self._load.abort()
            await self._news.stop()
        await self._verify_counters(report)
        self._report_topic(report)
        await self._leave(report)
        return report

    async def _activate_counters(self, report: DemoReport) -> None:
        """Step 1: activate each counter by calling it."""
        progress = self._load.progress
        if self._settings.redis_url or self._settings.postgres_url:
            self._screen.tell(f"On your database, the first call may wait for up to {LEASE.quarantine_s:g} s.")
        deadline = self._loop.time() + RETURN_TIMEOUT_S
        while len(progress.places) < len(self._counters):
            if self._loop.time() > deadline:
                raise DemoFailedError(
                    f"only {len(progress.places)} of {len(self._counters)} counters responded within "
                    f"{RETURN_TIMEOUT_S:g} s; errors: {dict(progress.errors) or 'none'}"
                )
            await asyncio.sleep(0.02)
        report.spread = self._hosted()
        self._screen.tell(
            f"{len(self._counters)} counters were activated by their first call: "
            + ", ".join(f"{count} on {name}" for name, count in report.spread.items())
            + "."
        )
        progress.latencies = Latencies()  # discard the startup latencies

    def _kill(self, report: DemoReport) -> None:
        """Step 2: kill the member with the most counters."""
        hosted = self._hosted()
        self._killed = max(hosted, key=lambda name: hosted[name])
        dead_id = self._dead_id = id_of(self._processes.members[self._killed])
        self._orphaned = {counter for counter, place in self._load.progress.places.items() if place == dead_id}
        report.killed = self._killed
        report.counters_of_killed = len(self._orphaned)
        self._killed_at = self._loop.time()
        self._states[self._killed] = "killed"
        self._cluster.system.event_stream.subscribe(
            TopologyChanged, lambda change: self._on_topology_change(change, report)
        )
        self._processes.members[self._killed].kill()
        self._screen.tell(f"Killed {self._killed} with SIGKILL. It hosted {len(self._orphaned)} counters.")

    async def _wait_for_failover(self) -> None:
        """Step 3: wait until the killed member's counters respond from other members."""
        deadline = self._loop.time() + RETURN_TIMEOUT_S
        while self._orphaned and self._loop.time() < deadline:
            await asyncio.sleep(0.05)

    def _on_topology_change(self, change: TopologyChanged, report: DemoReport) -> None:
        """Record when the client sees that the killed member has been blocked."""
        if report.given_up_s is None and self._dead_id not in change.topology:
            report.given_up_s = self._loop.time() - self._killed_at
            self._screen.tell(f"The other members blocked {self._killed} {report.given_up_s:.1f} s after the SIGKILL.")

    async def _replace_killed(self, report: DemoReport) -> None:
        """Step 4: start a replacement with the same name and port. It joins as a new member."""
        name = self._killed
        began = self._loop.time()
        process = await self._processes.start(name, port_of(self._processes.members[name]))
        self._names[id_of(process)] = name
        joined = self._loop.time()
        await all_agree(self._cluster, self._processes.ids)
        report.replaced_s = joined - began
        report.healed_s = self._loop.time() - joined
        self._states[name] = "alive"
        newcomers = [f"newcomer-{number}" for number in range(NEWCOMERS_PER_MEMBER * self._settings.members)]
        reads = (self._cluster.grain(Counter, counter, timeout=RETURN_TIMEOUT_S).read() for counter in newcomers)
        report.newcomers_of_healed = sum(reply.member_id == id_of(process) for reply in await asyncio.gather(*reads))
        self._screen.tell(
            f"Restarted {name} on the same port. It joined in {report.replaced_s:.1f} s, "
            f"and received {report.newcomers_of_healed} of {len(newcomers)} new counters."
        )

    async def _verify_counters(self, report: DemoReport) -> None:
        """Step 5: read all counters, and compare them with the ledger."""
        values = await read_counters(self._cluster, self._counters)
        progress = self._load.progress
        report.acknowledged = self._ledger.acknowledged
        report.unknown = self._ledger.unknown
        report.not_done = self._ledger.not_done
        report.errors = dict(progress.errors)
        report.retries = progress.retries
        report.latency_p50_ms = 1000 * progress.latencies.quantile_s(0.5)
        report.latency_p99_ms = 1000 * progress.latencies.quantile_s(0.99)
        report.back_elsewhere = len(self._failover_times_s)
        if self._failover_times_s:
            report.first_back_s, report.last_back_s = min(self._failover_times_s), max(self._failover_times_s)
        report.sum_of_counters = sum(values.values())
        report.discrepancies = [str(found) for found in self._ledger.check(values)]

    def _report_topic(self, report: DemoReport) -> None:
        """Step 6: report missing and duplicate topic messages."""
        news = self._news
        report.news_published = news.published
        report.news_missing = news.missing
        report.news_repeated = news.repeated
        reactivated = ", which was reactivated" if len(news.epochs) > 1 else ""
        self._screen.tell(
            f"{news.published} messages were published to the topic 'news'{reactivated}: "
            f"{news.missing} missing, {news.repeated} duplicated."
        )

    async def _leave(self, report: DemoReport) -> None:
        living = self._processes.members
        codes = await asyncio.gather(*(process.terminate() for process in living.values()))
        report.exit_codes = dict(zip(living, codes, strict=True))
        self._screen.tell("All members shut down.")

    def _on_response(self, counter: str, member_id: str) -> None:
        name = self._names.get(member_id)
        if name is not None:
            self._responses[name] += 1
        if counter in self._orphaned and member_id != self._dead_id:
            self._orphaned.discard(counter)
            self._failover_times_s.append(self._loop.time() - self._killed_at)
            if not self._orphaned:
                self._screen.tell(
                    f"All {len(self._failover_times_s)} counters of {self._killed} were reactivated on other members: "
                    f"the first after {self._failover_times_s[0]:.1f} s, "
                    f"the last after {self._failover_times_s[-1]:.1f} s."
                )

    def _hosted(self) -> dict[str, int]:
        hosted = dict.fromkeys(self._processes.members, 0)
        for place in self._load.progress.places.values():
            if place in self._names:
                hosted[self._names[place]] += 1
        return hosted

    async def _sleep_until(self, when: float) -> None:
        await asyncio.sleep(max(0.0, when - self._loop.time()))

    async def _refresh_screen(self) -> None:
        before, last = dict(self._responses), self._loop.time()
        while True:
            await asyncio.sleep(VIEW_INTERVAL_S)
            now = self._loop.time()
            calls_per_s_by_member = {
                name: (count - before[name]) / (now - last) for name, count in self._responses.items()
            }
            before, last = dict(self._responses), now
            self._screen.show(self._view(calls_per_s_by_member))

    def _view(self, calls_per_s_by_member: Mapping[str, float]) -> ScreenView:
        hosted, latencies = self._hosted(), self._load.progress.latencies
        return ScreenView(
            members=[
                MemberLine(
                    name=name,
                    pid=process.pid,
                    state=self._states[name],
                    counters=hosted[name],
                    calls_per_s=calls_per_s_by_member[name],
                )
                for name, process in self._processes.members.items()
            ],
            calls_per_s=sum(calls_per_s_by_member.values()),
            latency_p50_s=latencies.quantile_s(0.5),
            latency_p99_s=latencies.quantile_s(0.99),
            waiting=len(self._orphaned),
        )
