"""Look for leaks in a monitored deployment under light load, while one of its members keeps restarting.

Exits with 1 if a resource grows, or if too few requests succeed to show a leak. Caches fill for five minutes, so a run
of under 20 minutes can report them as growth. Needs `prometheus`, and PostgreSQL unless the store is Redis.
"""

import argparse
import asyncio
import itertools
import random
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter, defaultdict
from pathlib import Path

import aiohttp

from tests.long.soak.deployment import Deployment
from tests.long.soak.growth import Growth
from tests.long.soak.service import ACTIONS, SAMPLE_INTERVAL_S
from tests.support.progress import say

CALLERS = 10
"""Each makes at most one request per second."""

RESTART_INTERVAL_S = 75
DASHBOARD_PAGES = ("cluster", "reminders", "grain?name=account%2F0", "topic?name=interest")
SUCCESS_MIN = 0.8
"""The share of each activity that must succeed. Crashes of the peer fail some requests."""


class Activity:
    """The actions of users and operators on the deployment, and how often they succeed."""

    def __init__(self, deployment, http):
        self.attempted, self.succeeded = Counter(), Counter()
        self._deployment = deployment
        self._http = http

    async def call(self, draw):
        while True:
            action = draw.choice(list(ACTIONS))
            url = f"http://127.0.0.1:{self._deployment.web_port}/actions/{action}?seed={draw.getrandbits(32)}"
            await asyncio.gather(self._count(action, self._http.post(url)), asyncio.sleep(1))

    async def watch_dashboard(self):
        """Make the requests of an open browser tab."""
        headers = {"Authorization": f"Bearer {self._deployment.dashboard_token}"}
        for page in itertools.cycle(DASHBOARD_PAGES):
            url = f"{self._deployment.dashboard_url}/api/{page}"
            await self._count("dashboard", self._http.get(url, headers=headers))
            await asyncio.sleep(2)

    async def restart(self):
        for how in itertools.cycle((signal.SIGKILL, signal.SIGTERM)):
            await asyncio.sleep(RESTART_INTERVAL_S)
            await self._deployment.restart_peer(how)
            say(f"restarted the peer after {how.name}")

    async def count_scrapes(self):
        url = f"http://127.0.0.1:{self._deployment.prometheus_port}/api/v1/query"
        query = f'up{{instance="127.0.0.1:{self._deployment.web_port}"}}[1w]'
        async with self._http.get(url, params={"query": query}) as response:
            (series,) = (await response.json())["data"]["result"]
        self.attempted["scrape"] = len(series["values"])
        self.succeeded["scrape"] = sum(int(up) for _, up in series["values"])

    async def _count(self, name, request):
        try:
            async with request as response:
                await response.read()
                self.succeeded[name] += response.ok
        except (aiohttp.ClientError, TimeoutError) as error:
            say(f"{name}: {error!r}")
        self.attempted[name] += 1


async def sample(deployment, minutes):
    """Return the samples of each (holder, resource), and print the totals once a minute."""
    samples, began = defaultdict(list), time.monotonic()
    for number in range(minutes * 60 // SAMPLE_INTERVAL_S):
        await asyncio.sleep(began + (number + 1) * SAMPLE_INTERVAL_S - time.monotonic())
        totals = Counter()
        for (holder, resource), amount in (await deployment.usage()).items():
            samples[holder, resource].append(amount)
            totals[resource] += amount
        minute, second = divmod(number * SAMPLE_INTERVAL_S, 60)
        if second == 0:
            say(f"{minute:3} min: " + ", ".join(f"{amount} {resource}" for resource, amount in totals.items()))
    return samples


def report(samples, activity):
    """Print the results, and return the problems."""
    problems = []
    for (holder, resource), amounts in samples.items():
        growth = Growth.of(resource, amounts)
        say(f"{holder:24} {resource:12} {growth.before:8} -> {growth.after:8}  (may grow by {growth.allowed})")
        if growth.is_leak:
            problems.append(f"{resource} of {holder} grew")
    for name in (*ACTIONS, "dashboard", "scrape"):
        say(f"{name:24} {activity.succeeded[name]} of {activity.attempted[name]} succeeded")
        if activity.succeeded[name] <= SUCCESS_MIN * activity.attempted[name]:
            problems.append(f"{name} failed too often")
    return problems


async def soak(options, folder):
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)
    with Deployment(folder) as deployment:
        await deployment.start(options.store)
        # A connection per request spreads the load over the workers.
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(force_close=True)) as http:
            activity, draw = Activity(deployment, http), random.Random(options.seed)
            async with asyncio.TaskGroup() as group:
                loops = [activity.watch_dashboard(), activity.restart(), *(activity.call(draw) for _ in range(CALLERS))]
                tasks = [group.create_task(loop) for loop in loops]
                samples = await sample(deployment, options.minutes)
                for task in tasks:
                    task.cancel()
            await activity.count_scrapes()
    return report(samples, activity)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=30)
    parser.add_argument("--store", choices=("postgres", "redis"), default="postgres", help="of state, jobs and topics")
    parser.add_argument("--seed", type=int, default=random.randrange(2**32))
    options = parser.parse_args()
    if options.minutes < 1:
        parser.error("--minutes must be at least 1")
    if shutil.which("prometheus") is None:
        parser.error("prometheus is not on PATH; install it")
    folder = Path(tempfile.mkdtemp(prefix="dbgrains-soak-"))
    say(f"seed {options.seed}, logs in {folder}")
    problems = asyncio.run(soak(options, folder))
    say(f"FAILED: {'; '.join(problems)}" if problems else "nothing grew")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
