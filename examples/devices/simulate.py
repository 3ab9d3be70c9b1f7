"""Simulated vehicles. They stand in for the code that receives real reports, such as an MQTT consumer."""

import asyncio
import random
import time
from collections import Counter
from collections.abc import Iterator

from city import CITY_KM, Position
from fleet import Vehicle

from dbgrains import Cluster, DbgrainsError

REPORTS_PER_S = 1_000
"""The limit for the whole fleet, so that one process can keep up. A larger fleet reports less often."""

BACKOFF_MAX_S = 30.0
SUMMARY_INTERVAL_S = 5.0
STEP_KM = 0.05


async def simulate(cluster: Cluster, vehicles: int) -> None:
    """Drive the vehicles and print a summary at intervals, until cancelled."""
    interval_s = max(1.0, vehicles / REPORTS_PER_S)
    reports: Counter[str] = Counter()
    async with asyncio.TaskGroup() as tasks:
        for number in range(vehicles):
            tasks.create_task(drive(cluster.grain(Vehicle, f"bus-{number}"), interval_s, reports))
        while vehicles:
            since = time.monotonic()
            await asyncio.sleep(SUMMARY_INTERVAL_S)
            rate = reports["ok"] / (time.monotonic() - since)
            print(f"{vehicles:,} vehicles: {rate:,.0f} reports/s, {reports['failed']:,} failed", flush=True)
            reports.clear()


async def drive(vehicle: Vehicle, interval_s: float, reports: Counter[str]) -> None:
    # A first report activates a grain, which costs more than a call, so the vehicles do not start together.
    await asyncio.sleep(random.uniform(0, interval_s))
    delay_s = interval_s
    for x, y in route():
        try:
            await vehicle.report(Position(x, y, time.time()))
        except DbgrainsError:
            # The next position replaces this one. Without a backoff, overloaded members would never catch up.
            reports["failed"] += 1
            delay_s = max(interval_s, min(2 * delay_s, BACKOFF_MAX_S))
        else:
            reports["ok"] += 1
            delay_s = interval_s
        await asyncio.sleep(delay_s * random.uniform(0.8, 1.2))


def route() -> Iterator[tuple[float, float]]:
    """An endless drive from a random point, in straight lines between the city limits."""
    x, y = random.random() * CITY_KM, random.random() * CITY_KM
    dx, dy = random.uniform(-STEP_KM, STEP_KM), random.uniform(-STEP_KM, STEP_KM)
    while True:
        yield x, y
        dx = dx if 0 <= x + dx < CITY_KM else -dx
        dy = dy if 0 <= y + dy < CITY_KM else -dy
        x, y = x + dx, y + dy
