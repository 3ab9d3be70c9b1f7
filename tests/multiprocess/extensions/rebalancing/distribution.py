"""Replaces three member processes while all grains are called, and tells how the grains are divided two minutes later:
python -m tests.multiprocess.extensions.rebalancing.distribution [--grains 3000]
"""

import argparse
import asyncio
import os
import sys
import time
from collections import Counter, defaultdict
from contextlib import AsyncExitStack

from dbgrains import Cluster, Grain, State, run
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.announce import announce_and_stay
from tests.support.progress import say

MEMBERS = 3

CALL_EVERY_S = 10.0
"""Time in which each grain is called once."""

WATCHED_S = 120.0


class Player(Grain, transactional=False):
    """A grain with something to remember."""

    moves = State(int, default=0)

    async def place(self) -> int:
        return os.getpid()


async def start_member(url: str) -> MemberProcess:
    """Start a member, and wait until it has joined."""
    return await MemberProcess.start("tests.multiprocess.extensions.rebalancing.distribution", "--member", url)


async def watch(grains: int) -> bool:
    """Run the scenario and print the results. Return whether each member's share is within 10% of the mean."""
    took_s: list[tuple[float, float]] = []
    places: dict[int, int] = {}
    visited: defaultdict[int, set[int]] = defaultdict(set)
    failed: list[str] = []
    async with EmbeddedRedis() as redis, AsyncExitStack() as stack:
        members = [await stack.enter_async_context(await start_member(redis.url)) for _ in range(MEMBERS)]
        async with Cluster("shares", redis=redis.url, client=True) as web:
            players = [web.grain(Player, str(number)) for number in range(grains)]

            async def call(number: int) -> None:
                began = time.monotonic()
                try:
                    places[number] = await players[number].place()
                    visited[number].add(places[number])
                except Exception as error:  # noqa: BLE001  each is counted
                    failed.append(str(error))
                took_s.append((began, time.monotonic() - began))

            async def call_all() -> None:
                async with asyncio.TaskGroup() as calls:
                    while True:
                        for number in range(grains):
                            calls.create_task(call(number))
                            if number % 30 == 0:
                                await asyncio.sleep(30 * CALL_EVERY_S / grains)

            calling = asyncio.create_task(call_all())
            await asyncio.sleep(1.5 * CALL_EVERY_S)
            began, first_pids = time.monotonic(), set(places.values())
            for member in members:
                await member.terminate()
                await stack.enter_async_context(await start_member(redis.url))
            replaced = time.monotonic()
            await asyncio.sleep(2.0)
            await asyncio.sleep(CALL_EVERY_S)
            say(f"shares at once: {sorted(Counter(places.values()).values())}")
            await asyncio.sleep(WATCHED_S - CALL_EVERY_S)
            shares = sorted(Counter(places.values()).values())
            calling.cancel()
            await asyncio.gather(calling, return_exceptions=True)
    while_leaving = max(took for at, took in took_s if began <= at < replaced + 2)
    after = max(took for at, took in took_s if at >= replaced + 2)
    say(f"shares two minutes later: {shares}")
    needless = Counter(len(pids - first_pids) - 1 for pids in visited.values())  # one of the new members is needed
    say(f"needless moves: {dict(sorted(needless.items()))}")
    say(f"longest call: {while_leaving:.3f} s while members left, {after:.3f} s while load evened out")
    say(f"{len(took_s):,} calls, {len(failed)} failed {failed[:3]}")
    return not failed and max(abs(share * MEMBERS / grains - 1) for share in shares) < 0.1


def main() -> int:
    """The command line."""
    made = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    made.add_argument("--grains", type=int, default=3_000)
    made.add_argument("--member", help=argparse.SUPPRESS)
    options = made.parse_args()
    if options.member:
        return run(Cluster("shares", redis=options.member, kinds=[Player]), until=announce_and_stay)
    return 0 if asyncio.run(watch(options.grains)) else 1


if __name__ == "__main__":
    sys.exit(main())
