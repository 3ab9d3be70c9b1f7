"""Indexes while members are killed and the database fails: all entries are compared with all states."""

import asyncio
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Self

import pytest

from dbgrains import Cluster, ClusterStateError, DbgrainsError
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.multiprocess.state.indexed_orders import Order, shop
from tests.support.redis_deployments import SentinelServers
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(400)]

IDENTITIES = [f"o {number}" for number in range(300)]
STATUSES = ("open", "paid", "sent")
WAIT_S = 90


class Customers:
    """Change and forget orders at random, for the length of an `async with` block."""

    def __init__(self, client: Cluster, seed: int) -> None:
        self.answered = 0
        self._client, self._draw = client, Random(seed)

    async def _call(self) -> None:
        draw = self._draw
        while True:
            order = self._client.grain(Order, draw.choice(IDENTITIES), timeout=10)
            with suppress(DbgrainsError):
                match draw.randrange(10):
                    case 0:
                        await order.go()
                    case 1 | 2 | 3:
                        await order.count()
                    case _:
                        await order.be(draw.choice(STATUSES), draw.randint(1, 1000))
                self.answered += 1
            await asyncio.sleep(0)  # a call that is rejected immediately does not yield to other tasks

    async def change(self, count: int) -> None:
        enough = self.answered + count
        await until(lambda: self.answered >= enough, timeout=WAIT_S)

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._call()) for _ in range(20)]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)


async def found(cluster: Cluster, *conditions) -> list[str]:
    """Search as soon as the leases of the killed members have expired."""
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                return [order.cluster_identity.identity async for order in cluster.find(Order, *conditions)]
            except ClusterStateError as error:
                if "try again" not in str(error):
                    raise


@pytest.mark.parametrize("database", ["redis", "postgres"])
async def test_indexes_survive_crashes_and_failover(database: str, seed: int):
    if database == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(SentinelServers())
        postgres = stack.enter_context(PostgresServer()) if database == "postgres" else None
        urls = [redis.url, *([postgres.dsn] if postgres else [])]

        async def start() -> MemberProcess:
            member = await MemberProcess.start("tests.multiprocess.state.indexed_orders", *urls, ready_timeout_s=WAIT_S)
            return await stack.enter_async_context(member)

        members = [await start() for _ in range(3)]
        async with shop(redis.url, client=True) as client, Customers(client, seed) as customers:
            await customers.change(500)
            members[0].kill()
            await customers.change(300)
            primary = redis.primary()
            await asyncio.to_thread(redis.cut_replication)
            await customers.change(100)  # the replica doesn't get these
            primary.kill()
            if postgres is not None:
                await asyncio.to_thread(postgres.stop, crashes=True)
                await asyncio.to_thread(postgres.start)
            await asyncio.to_thread(redis.wait_for_promotion, primary)
            await customers.change(300)
            members[1].kill()
            await customers.change(100)
            members[2].kill()  # later reads come from the database

        async with shop(*urls) as cluster:
            values = await asyncio.gather(*(cluster.grain(Order, name, timeout=WAIT_S).has() for name in IDENTITIES))
            stored = {name: value for name, value in zip(IDENTITIES, values, strict=True) if value != ("", 0)}
            listed = await found(cluster)
            by_status = {status: await found(cluster, Order.status == status) for status in ("", *STATUSES)}
            by_number = {number: await found(cluster, Order.number == number) for _, number in stored.values()}
            with_number = await found(cluster, Order.number >= 0)

    assert len(stored) > len(IDENTITIES) / 2
    entries = [(name, status) for status, names in by_status.items() for name in names]
    assert sorted(entries) == sorted((name, status) for name, (status, _) in stored.items())
    entries = [(name, number) for number, names in by_number.items() for name in names]
    assert sorted(entries) == sorted((name, number) for name, (_, number) in stored.items())
    assert sorted(listed) == sorted(with_number) == sorted(stored)
