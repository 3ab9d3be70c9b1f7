"""Reminders under faults: python -m tests.multiprocess.jobs.reminders.campaign [--count 100000]; `make reminders`.

Three members as processes, each reminder due twice. In the first round a member is killed, and later Redis is stopped
for two seconds. In the second all members end, and for the rest of the due times no process is there. Then three new
members start. The log of all calls must show that none was lost, early, or twice at once. Half of the grains save a
count with each acknowledgement, which must be exact. Exit code 1 when something is wrong.

On a busy machine give it a longer --window: 100,000 reminders in 100 s are a thousand calls per second.
"""

import argparse
import asyncio
import logging
import os
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Final

import structlog

from dbgrains import Cluster, RequestError
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.jobs.reminders.member import LOG, Alarm, cluster_of

TIMES: Final = 2

PER_GRAIN: Final = 10

CALLERS: Final = 100

REDIS_AWAY_S: Final = 2.0

SET_PER_S: Final = 600
"""Reminders that even a busy machine sets in a second. The first is due when all should be set."""

TIMEOUT_S: Final = 120.0
"""Time for a call of the client, which may have to wait for Redis, and for the start of a member or of Redis."""


@dataclass
class Night:
    """An experiment with `count` reminders, whose due times of one round are spread over `window_s`."""

    count: int
    window_s: float
    log: Path
    lease: str = "default"
    dues: dict[str, list[float]] = field(default_factory=dict)
    """First due times by identity of the grain."""
    counted: dict[str, int] = field(default_factory=dict)
    """Counts that were saved with the acknowledgements."""
    phases: list[tuple[str, float]] = field(default_factory=list)
    """What happened to the cluster, and when."""

    @property
    def every_s(self) -> float:
        """Distance between the rounds."""
        return self.window_s + 2 * REDIS_AWAY_S

    async def run(self, *, timeout_s: float) -> None:
        """Set the reminders, inject faults, and wait until all have fired. Raise TimeoutError if one is lost."""
        self.log.touch()
        async with AsyncExitStack() as stack:
            redis = await stack.enter_async_context(EmbeddedRedis(persistent=True))

            async def start() -> MemberProcess:
                arguments = ("--redis", redis.url, "--lease", self.lease)
                module, environment = "tests.multiprocess.jobs.reminders.member", {LOG: str(self.log)}
                member = await MemberProcess.start(
                    module, *arguments, environment=environment, ready_timeout_s=TIMEOUT_S
                )
                return await stack.enter_async_context(member)

            members = list(await asyncio.gather(start(), start(), start()))
            async with cluster_of(redis.url, lease=self.lease, client=True) as client:
                began_at = time.time()
                begins_at = await self._set(client)
            _check_alive(members)
            say(f"{self.count:,} reminders set in {time.time() - began_at:.0f} s")

            self.phases.append(("all is well", begins_at))
            await _sleep_until(begins_at + self.window_s / 4)
            _check_alive(members)
            self._note("a member is killed")
            members[0].kill()
            members[0] = await start()
            self._note("another one has started")
            await _sleep_until(begins_at + self.window_s / 2)
            self._note("Redis is stopped")
            await asyncio.to_thread(redis.stop)
            await asyncio.sleep(REDIS_AWAY_S)
            await asyncio.to_thread(redis.start, TIMEOUT_S)  # it reads its file
            self._note("it is back")

            await _sleep_until(begins_at + self.every_s + self.window_s / 3)
            _check_alive(members)
            self._note("all members end")
            await asyncio.gather(*(member.terminate() for member in members))
            say(f"{len(calls_in(self.log)):,} calls until now")
            await _sleep_until(begins_at + self.every_s + self.window_s)
            await asyncio.gather(start(), start(), start())
            self._note("three new members have started")
            async with asyncio.timeout(timeout_s):
                while len({(name, due) for name, due, *_ in calls_in(self.log)}) < self.count * TIMES:
                    await asyncio.sleep(max(0.5, self.count / 20_000))
            say("all were called")
            async with cluster_of(redis.url, lease=self.lease, client=True) as client:
                await self._read_counts(client)

    def _note(self, what: str) -> None:
        self.phases.append((what, time.time()))
        say(what)

    async def _set(self, client: Cluster) -> float:
        """Set the reminders. Returns the first due time; from then on they are due at an even rate."""
        step_s = self.window_s / self.count
        begins_at = time.time() + max(self.window_s / 4, self.count / SET_PER_S)

        async def caller(numbers: Iterator[int]) -> None:
            for number in numbers:
                identity = str(number)
                places = range(number, self.count, self.count // PER_GRAIN)
                dues = [round(begins_at + place * step_s, 3) for place in places]
                self.dues[identity] = dues
                alarm = client.grain(Alarm, identity, timeout=TIMEOUT_S)
                await _answered(partial(alarm.begin, dues, self.every_s, TIMES, counts=_counts(identity)))

        numbers = iter(range(self.count // PER_GRAIN))
        await asyncio.gather(*(caller(numbers) for _ in range(CALLERS)))
        return begins_at

    async def _read_counts(self, client: Cluster) -> None:
        async def caller(identities: Iterator[str]) -> None:
            for identity in identities:
                self.counted[identity] = await _answered(client.grain(Alarm, identity, timeout=TIMEOUT_S).count)

        identities = iter([identity for identity in self.dues if _counts(identity)])
        await asyncio.gather(*(caller(identities) for _ in range(CALLERS)))

    def faults(self) -> list[str]:
        """Everything in the log that must not be there."""
        found = []
        calls = defaultdict(list)
        for identity, due, began, ended in calls_in(self.log):
            calls[identity].append((began, ended, due))
        for identity, dues in self.dues.items():
            made = sorted(calls[identity])
            expected = {round(due + number * self.every_s, 3) for due in dues for number in range(TIMES)}
            if lost := expected - {round(due, 3) for *_, due in made}:
                found.append(f"{identity}: no call for {sorted(lost)}")
            if early := [call for call in made if call[0] < call[2]]:
                found.append(f"{identity}: early: {early}")
            if at_once := [pair for pair in pairwise(made) if pair[1][0] < pair[0][1]]:
                found.append(f"{identity}: twice at once: {at_once}")
            if _counts(identity) and self.counted[identity] != len(expected):
                found.append(f"{identity}: counted {self.counted[identity]} instead of {len(expected)}")
        return found

    def delays(self) -> Iterator[tuple[str, list[float]]]:
        """For each phase, the sorted delays between the due times and the start of their first calls."""
        first: dict[tuple[str, float], float] = {}
        for identity, due, began, _ in calls_in(self.log):
            first[identity, due] = min(began, first.get((identity, due), began))
        for (what, begin), (_, end) in pairwise([*self.phases, ("", float("inf"))]):
            yield what, sorted(began - due for (_, due), began in first.items() if begin <= due < end)


def calls_in(log: Path) -> list[tuple[str, float, float, float]]:
    """Identity, due time, start and end of all calls."""
    found = []
    for line in log.read_text().splitlines():
        identity, due, began, ended = line.split()
        found.append((identity, float(due), float(began), float(ended)))
    return found


def _counts(identity: str) -> bool:
    """True for the grains that save a count with each acknowledgement."""
    return int(identity) % 2 == 1


async def _answered[T](call: Callable[[], Awaitable[T]]) -> T:
    """Retry until there is a response. Setting a reminder again with the same arguments changes nothing."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                return await call()
            except RequestError:
                await asyncio.sleep(0.5)


def _check_alive(members: Sequence[MemberProcess]) -> None:
    for member in members:
        if member.exit_code is not None:
            raise RuntimeError(f"{member!r} has ended by itself; the end of its output:\n{member.output}")


async def _sleep_until(moment: float) -> None:
    await asyncio.sleep(max(0.0, moment - time.time()))


def say(line: str) -> None:
    """Print progress immediately."""
    if "PYTEST_CURRENT_TEST" not in os.environ:
        sys.stdout.write(f"{time.strftime('%H:%M:%S')} {line}\n")
        sys.stdout.flush()


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--count", type=int, default=100_000)
    made.add_argument("--window", type=float, default=100.0, help="seconds over which the due times of a round spread")
    made.add_argument("--lease", default="default", choices=["default", "fast"])
    made.add_argument("--timeout", type=float, default=1800.0, help="seconds for the calls after the night")
    options = made.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with tempfile.TemporaryDirectory() as folder:
        night = Night(options.count, options.window, Path(folder) / "calls", options.lease)
        asyncio.run(night.run(timeout_s=options.timeout))
        faults = night.faults()
        for what, delays in night.delays():
            if delays:
                parts = " ".join(f"{delays[int(len(delays) * part)]:.2f}" for part in (0.5, 0.99, 0.999))
                say(f"{what}: {len(delays):,} due times, delay p50, p99 and p99.9: {parts} s")
        calls = len(calls_in(night.log))
    for fault in faults[:10]:
        say(fault)
    say(f"{calls:,} calls for {options.count * TIMES:,} due times; {len(faults)} grains with faults")
    return 1 if faults else 0


if __name__ == "__main__":
    sys.exit(main())
