"""Orders in a topic that keeps them. Its member, that of a subscriber, and Redis are each frozen and killed:

    python -m tests.multiprocess.pubsub.persistent_orders --count 10000

Each order that the topic has accepted must be in the books of all ledgers, and must have counted once.
"""

import argparse
import asyncio
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, Final

import structlog

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    LeaseConfig,
    RedisIdentityStorage,
    RedisProvider,
    RedisSubscriberStore,
    RemoteConfig,
    State,
    StateMap,
    TopicMessage,
    Topics,
    run,
    transaction,
)
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import EmbeddedRedis

LEDGERS: Final = 4
AT_ONCE: Final = 20
FAULTS: Final = [(victim, how) for victim in ("topic", "subscriber", "Redis") for how in ("frozen", "killed")]
FROZEN_S: Final = 7.0
"""Longer than a lease, so that the grains of a frozen member begin elsewhere."""
TIMEOUT_S: Final = 120.0


@dataclass
class Order:
    number: int


class Ledger(Grain, kind="ledger", transactional=False):
    """Counts orders, and keeps a book of them by their positions."""

    count = State(int, default=0)
    book = StateMap(str, int)

    async def begin(self) -> None:
        await self.context.cluster.subscribe("orders", self, guarantee="at_least_once", start="first")

    @transaction
    async def on_receive(self, order: Order) -> None:
        origin = TopicMessage.of(self.context)
        assert origin is not None
        self.count.value += 1
        await self.book.put(origin.position, order.number)

    async def orders(self) -> tuple[int, list[int]]:
        return self.count.value, [number async for _, number in self.book.items()]


def shop(url: str, *, client: bool = False) -> Cluster:
    """The cluster object of each process."""
    topics = Topics() if client else Topics(RedisSubscriberStore(url), keep={"orders": timedelta(hours=1)})
    return Cluster(
        "orders", kinds=[] if client else [Ledger], messages=[Order], client=client, provider=RedisProvider(url),
        lookup=DbIdentityLookup(RedisIdentityStorage(url)), remote=RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(lease=LeaseConfig.fast()), extensions=[topics],
    )  # fmt: skip


async def order(redis: EmbeddedRedis, count: int) -> list[str]:
    """Publish orders under a series of faults. Return the accounting errors."""
    accepted: list[int] = []
    over: list[tuple[str, str]] = []
    numbers, share = iter(range(count)), count // (len(FAULTS) + 1)

    async def start() -> MemberProcess:
        return await MemberProcess.start(
            "tests.multiprocess.pubsub.persistent_orders", "--member", redis.url, ready_timeout_s=TIMEOUT_S
        )

    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(await start()) for _ in range(3)]
        client = await stack.enter_async_context(shop(redis.url, client=True))
        for number in range(LEDGERS):
            await client.grain(Ledger, str(number), timeout=30).begin()

        async def customer() -> None:
            publisher = client.publisher()
            for number in numbers:
                while len(over) < len(FAULTS) and number > (len(over) + 1.5) * share:  # orders are left for each fault
                    await asyncio.sleep(0.02)
                while True:
                    try:
                        await publisher.publish("orders", Order(number), timeout=10, idempotency_key=str(number))
                        break
                    except DbgrainsError:
                        await asyncio.sleep(0.1)
                accepted.append(number)

        async def member_of(victim: str) -> MemberProcess:
            """The member of the topic, or one with a ledger: another one, if there is such a one."""
            grains = [("orders", TOPIC_KIND), *((str(number), "ledger") for number in range(LEDGERS))]
            topic, *ledgers = [(await client.get(*grain, TIMEOUT_S)).address for grain in grains]
            address = topic if victim == "topic" else next((one for one in ledgers if one != topic), topic)
            return next(one for one in members if one.announcement["address"] == address)

        async def faults() -> None:
            for victim, how in FAULTS:
                hurt = redis if victim == "Redis" else await member_of(victim)
                while len(accepted) < (len(over) + 1) * share:
                    await asyncio.sleep(0.02)
                if how == "frozen":
                    hurt.pause()
                    await asyncio.sleep(FROZEN_S)
                    hurt.resume()
                elif isinstance(hurt, MemberProcess):
                    hurt.kill()
                else:
                    await asyncio.to_thread(hurt.restart, crash=True)
                if isinstance(hurt, MemberProcess):  # a member that was frozen for so long exits or rejoins
                    members.append(await stack.enter_async_context(await start()))
                over.append((victim, how))

        await asyncio.gather(faults(), *(customer() for _ in range(AT_ONCE)))
        until, fewest = time.monotonic() + TIMEOUT_S, 0
        while (wrong := await _wrong(client, accepted)) and time.monotonic() < until:
            if len(wrong) > 1 and (not fewest or len(wrong) < fewest):  # the ledgers are behind, and still catch up
                until, fewest = time.monotonic() + TIMEOUT_S, len(wrong)
            await asyncio.sleep(1)
        return wrong


async def _wrong(client: Cluster, accepted: list[int]) -> list[str]:
    wrong = []
    for ledger in range(LEDGERS):
        try:
            count, found = await client.grain(Ledger, str(ledger), timeout=30).orders()
        except DbgrainsError as error:
            return [f"ledger {ledger}: {error}"]
        wrong += [f"order {number} is missing in ledger {ledger}" for number in set(accepted) - set(found)]
        if not count == len(found) == len(accepted):
            wrong.append(f"ledger {ledger} has counted {count} of {len(accepted)} orders, {len(found)} are in its book")
    return wrong


async def experiment(count: int) -> list[str]:
    """Start a Redis that writes to a file, and publish orders."""
    with EmbeddedRedis(persistent=True) as redis:
        return await order(redis, count)


async def _until(cluster: Any) -> None:
    announce(address=cluster.system.address)
    await parent_gone()


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--member")
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    if options.member:
        return run(shop(options.member), until=_until)
    began = time.monotonic()
    wrong = asyncio.run(experiment(options.count))
    sys.stdout.write(f"{options.count:,} orders in {time.monotonic() - began:.0f} s: {len(wrong)} wrong {wrong[:3]}\n")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
