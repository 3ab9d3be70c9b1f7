"""Replaces three members under load, again and again:

python -m tests.multiprocess.core.cluster.rolling_restart [--runs 20]
    [--lookup db|partition|consistent-hash] [--released 0.11.0] [--contracts]

With the default timings; `make rolling`. With `--released` the first members are of that version. With `--contracts`
each new member has a class with one method, one argument and one field of its state more, and clients of all versions
call the same grains. Prints how many calls were answered and how many failed, per run and in all. Exit code 1 when one
did.
"""

import argparse
import asyncio
import logging
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from itertools import count
from pathlib import Path

import structlog

from dbgrains import DbgrainsError
from tests.multiprocess.support.member import LOOKUPS, PROBE, Here, WhereAreYou
from tests.multiprocess.support.processes import REQUEST_TIMEOUT_S, Site, a_site, member_id, port_of
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.progress import say
from tests.support.waiting import until

CALLERS = 8

PAUSE_S = 0.002
"""Between the calls of one caller: the members share two processors with those who call them."""

GRAINS = 120
"""Grains that are called again and again. As many calls go to grains that are new, and land on whoever is there."""

FAILURES_SHOWN = 5

Restart = Callable[[str, str, "Mapping[str, str] | None"], Awaitable["Load"]]


@dataclass
class Load:
    """Callers that never stop asking."""

    site: Site
    answered: int = 0
    served_by: Counter[str] = field(default_factory=Counter)
    failed: list[str] = field(default_factory=list)
    lost: list[str] = field(default_factory=list)
    _tasks: list[asyncio.Task[None]] = field(default_factory=list)

    def start(self) -> None:
        self._tasks = [asyncio.create_task(self._call(caller)) for caller in range(CALLERS)]

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _call(self, caller: int) -> None:
        for number in count(caller, CALLERS):
            for identity in (f"old-{number % GRAINS}", f"new-{number}"):
                await asyncio.sleep(PAUSE_S)
                try:
                    here = await self.site.client.request(identity, PROBE, WhereAreYou(), timeout=REQUEST_TIMEOUT_S)
                except DbgrainsError as error:
                    self.failed.append(f"{identity}: {type(error).__name__}: {error}")
                    continue
                assert isinstance(here, Here)
                self.answered += 1
                self.served_by[here.member_id] += 1


async def rolling_restart(lease: str, lookup: str = "db", environment: Mapping[str, str] | None = None) -> Load:
    """Replace each of three members at its port, under load, and return the outcomes of the calls.

    `environment` selects the version of the members that are replaced.
    """
    async with a_site(lease=lease, lookup=lookup) as site:
        await site.start("a", "b", "c", environment=environment)
        load = Load(site)
        load.start()
        await until(lambda: len(load.served_by) == 3, timeout=60)

        for node in ("a", "b", "c"):
            leaving = site.members[node]
            answered = load.answered
            assert await leaving.terminate() == 0
            (successor,) = await site.start(node, port=port_of(leaving))
            await until(lambda new=successor: load.served_by[member_id(new)] > 0, timeout=60)
            await until(lambda before=answered: load.answered > before + 200, timeout=60)

        await load.stop()
    return load


async def rolling_deployment(lease: str, lookup: str = "db", environment: Mapping[str, str] | None = None) -> Load:
    """The same, while the class of the grains grows with each new member."""
    async with a_site(lease=lease, lookup=lookup) as site, AsyncExitStack() as stack:
        await site.start("a", "b", "c", options=["--version", "0"], environment=environment)
        buyers = [await site.buyers(0, stack)]
        await until(lambda: buyers[0].answered > 200, timeout=60)

        for version, node in enumerate(("a", "b", "c"), 1):
            leaving = site.members[node]
            assert await leaving.terminate() == 0
            buyers.append(await site.buyers(version, stack))  # before any member runs their version
            versioned = ["--versioned"] if environment else []
            await site.start(node, port=port_of(leaving), options=["--version", str(version), *versioned])
            enough = [each.answered + 400 for each in buyers]
            await until(lambda: all(each.answered > e for each, e in zip(buyers, enough, strict=True)), timeout=60)  # noqa: B023

        await asyncio.gather(*(each.leave() for each in buyers))
        load = Load(site, answered=sum(each.answered for each in buyers))
        load.failed = [text for each in buyers for text in each.failed]
        load.lost = [text for each in buyers for text in each.lost]
        if not load.failed:
            load.lost += [text for each in buyers[-1:] for text in await each.miscounted(buyers)]
    return load


async def series(
    runs: int, lease: str, lookup: str, environment: Mapping[str, str] | None, restart: Restart = rolling_restart
) -> bool:
    """Run repeatedly and print the results. Return whether all calls succeeded."""
    answered = failed = lost = 0
    for number in range(1, runs + 1):
        began = time.monotonic()
        load = await restart(lease, lookup, environment)
        answered, failed, lost = answered + load.answered, failed + len(load.failed), lost + len(load.lost)
        took_s = time.monotonic() - began
        what = f"{len(load.failed)} failed, {len(load.lost)} values lost, {took_s:.0f} s"
        say(f"run {number}: {load.answered:,} calls answered, {what}")
        for text in load.failed[:FAILURES_SHOWN] + load.lost[:FAILURES_SHOWN]:
            say(f"    {text}")
    say(f"{runs} runs: {answered:,} calls answered, {failed} failed, {lost} values lost")
    return failed + lost == 0


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--runs", type=int, default=20)
    made.add_argument("--lease", default="default", choices=["default", "patient"])
    made.add_argument("--lookup", default="db", choices=LOOKUPS)
    made.add_argument("--released", choices=[PREVIOUS])
    made.add_argument("--contracts", action="store_true")
    options = made.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    with tempfile.TemporaryDirectory() as folder:
        released = environment_of(unpack(options.released, Path(folder))) if options.released else None
        restart = rolling_deployment if options.contracts else rolling_restart
        return 0 if asyncio.run(series(options.runs, options.lease, options.lookup, released, restart)) else 1


if __name__ == "__main__":
    sys.exit(main())
