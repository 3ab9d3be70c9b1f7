"""Devices that report every few seconds: each device is a grain, and its readings are rows in PostgreSQL.

    export DEVICES_POSTGRES=postgresql://localhost/devices DEVICES_REDIS=redis://localhost:6379
    dbgrains run devices:new_cluster --workers 2        # members; each logs its figures every ten seconds
    python simulate.py --devices 100000 --every 30 --within 60    # in another terminal: the devices

A report that was answered is stored. One that failed is sent again, and stored once. Without DEVICES_REDIS the
simulation runs the cluster in its own process.
"""

from __future__ import annotations

import asyncio
import logging
import os
import time
from collections import Counter
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import NamedTuple

import asyncpg

from dbgrains import Cluster, Grain, GrainError, State, StorageUnavailableError, readonly, transaction

HOT_ABOVE = 80.0
ALARMS = "alarms"

ROWS_MAX = 10_000
"""Rows in one statement."""

WAITING_MAX = 100_000
"""Rows that may wait for the database. Beyond them reports are refused."""

FIGURES_INTERVAL_S = 10.0

TABLE = """CREATE TABLE IF NOT EXISTS readings (
    device text, at timestamptz, celsius float8, PRIMARY KEY (device, at)
)"""
INSERT = """INSERT INTO readings SELECT * FROM unnest($1::text[], $2::timestamptz[], $3::float8[])
ON CONFLICT DO NOTHING"""

log = logging.getLogger(__name__)


class Reading(NamedTuple):
    device: str
    at: datetime
    celsius: float


@dataclass(frozen=True)
class Alarm:
    """A device has become too hot. Published to the topic `alarms`. After a crash it may repeat, with the same `at`."""

    device: str
    at: datetime
    celsius: float


class Device(Grain):
    """One device: knows its last reading, and notices what changes."""

    is_hot = State(bool, default=False)

    def __init__(self, archive: Archive) -> None:
        self.archive = archive
        self.last: Reading | None = None

    async def report(self, at: datetime, celsius: float) -> None:
        """Take a reading. It is stored when this returns."""
        reading = Reading(self.context.identity, at, celsius)
        await self.archive.write(reading)
        if (is_hot := celsius > HOT_ABOVE) != self.is_hot.value:
            async with transaction(self):
                self.is_hot.value = is_hot
                if is_hot:
                    await self.outbox.publish(ALARMS, Alarm(reading.device, at, celsius))
        self.last = reading

    @readonly
    async def latest(self) -> float | None:
        return self.last.celsius if self.last else None


class Archive:
    """The table of all readings, for the devices of this process.

    While one statement runs, the readings of thousands of devices gather for the next one. So the database has a few
    large statements to carry out, and no device waits for a timer.
    """

    def __init__(self, postgres: str) -> None:
        self._postgres = postgres
        self._tasks: list[asyncio.Task[None]] = []
        self._waiting: list[tuple[Reading, asyncio.Future[None]]] = []
        self._some_wait = asyncio.Event()
        self.reports: Counter[str] = Counter()
        """Reports by device, since the last line of figures."""

    async def write(self, reading: Reading) -> None:
        """Return when the reading is stored."""
        if len(self._waiting) >= WAITING_MAX:
            raise GrainError("the database is too far behind", code="overloaded")
        stored = asyncio.get_running_loop().create_future()
        self._waiting.append((reading, stored))
        self._some_wait.set()
        self.reports[reading.device] += 1
        await stored

    async def start(self, cluster: Cluster) -> None:
        """Open the database. The cluster calls this when it has joined."""
        try:
            self._database = await asyncpg.create_pool(self._postgres, min_size=1, max_size=1, command_timeout=10)
        except (OSError, asyncpg.InvalidCatalogNameError) as error:
            help = "start it, `createdb devices`, or set DEVICES_POSTGRES to its address"
            raise StorageUnavailableError(f"PostgreSQL can't be used: {error}; {help}") from None
        await self._database.execute(TABLE)
        self._tasks = [asyncio.create_task(self._write_all()), asyncio.create_task(self._log_figures(cluster))]

    async def stop(self) -> None:
        """Do nothing yet: devices of this process are still at work."""

    async def detach(self) -> None:
        """Close the database. The cluster calls this when no device is left here."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        if self._tasks:
            await self._database.close()

    async def _write_all(self) -> None:
        while await self._some_wait.wait():
            batch, self._waiting = self._waiting[:ROWS_MAX], self._waiting[ROWS_MAX:]
            if not self._waiting:
                self._some_wait.clear()
            trouble = ""
            try:
                columns = zip(*(reading for reading, _ in batch), strict=True)
                await self._database.execute(INSERT, *map(list, columns))
            except (OSError, TimeoutError, asyncpg.PostgresError, asyncpg.InterfaceError) as failure:
                trouble = f"not stored: {failure or type(failure).__name__}"
            for _, stored in batch:
                if stored.done():  # its caller has given up
                    continue
                if trouble:
                    stored.set_exception(GrainError(trouble, code="not_stored"))
                else:
                    stored.set_result(None)

    async def _log_figures(self, cluster: Cluster) -> None:
        """Log what the devices of this process cost, and which of them report most."""
        empty = memory_bytes()
        while True:
            since = time.monotonic()
            await asyncio.sleep(FIGURES_INTERVAL_S)
            reports, self.reports = self.reports, Counter()
            per_s = reports.total() / (time.monotonic() - since)
            devices = max(1, cluster.activation_count)
            each_kb = (memory_bytes() - empty) / devices / 1000
            busiest = ", ".join(f"{device} ({count})" for device, count in reports.most_common(3))
            log.info("%d devices, %.1f kB each, %.0f reports/s; busiest: %s", devices, each_kb, per_s, busiest)


def memory_bytes() -> int:
    """Memory of this process. 0 where there is no /proc."""
    with suppress(OSError):
        return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")
    return 0


def new_cluster(*, client: bool = False) -> Cluster:
    """The cluster of a member, or of a process that only calls devices."""
    redis = os.environ.get("DEVICES_REDIS")
    if client:
        return Cluster("devices", messages=[Alarm], redis=redis, client=True)
    archive = Archive(os.environ.get("DEVICES_POSTGRES", "postgresql://localhost/devices"))
    return Cluster(
        "devices",
        kinds=[Device.kind(provider={Archive: archive})],
        messages=[Alarm],
        redis=redis,
        extensions=[archive],
    )
