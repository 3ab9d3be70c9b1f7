"""The outbox on each database, between two members whose grains are in different shards."""

import asyncio
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    GrainError,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
)
from dbgrains.jobs.queue.calls import CallId
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import RedisServer
from tests.conformance.support.accounts import Account, on_redis
from tests.support.redis_deployments import ClusterServers
from tests.support.waiting import until

NAMES = "abcdef"


class OutboxSuite:
    """The tests. The fixture `cluster` has a caller that is not a grain."""

    @pytest.mark.gate
    async def test_payments_between_all_accounts_arrive_once(self, cluster: Cluster) -> None:
        accounts = [cluster.grain(Account, name) for name in NAMES]

        await asyncio.gather(
            *(one.send(other, 3 * number) for number, one in enumerate(accounts) for other in accounts if one != other)
        )

        async def balances() -> list[int]:
            return [await account.has() for account in accounts]

        others = len(NAMES) - 1
        expected = [100 - 3 * number * others + 3 * (sum(range(len(NAMES))) - number) for number in range(len(NAMES))]
        async with asyncio.timeout(30):
            while await balances() != expected:
                await asyncio.sleep(0.05)

    @pytest.mark.slow
    async def test_jobs_start_in_stored_order(self, cluster: Cluster) -> None:
        ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")

        async def has_all() -> bool:
            return len(await bob.noted()) >= 60

        for first in range(0, 60, 20):
            await ada.send_notes(bob, list(range(first, first + 20)))
        await until(has_all, 30)

        assert await bob.noted() == list(range(60))

    @pytest.mark.parametrize("has_handler", [False, True])
    async def test_failed_job_gives_its_key_to_the_next_and_stays(self, cluster: Cluster, has_handler: bool) -> None:
        ada = cluster.grain(Account, "ada")
        outbox = cluster.outbox.options(key="nightly", attempts=1, on_failure=ada.has if has_handler else None)
        jobs = []

        async def has_failed() -> bool:
            return await cluster.outbox.status(jobs[-1]) == "failed"

        for _ in range(2):
            jobs.append(await outbox.call(ada.bounce))
            await until(has_failed, 30)
        later = {await job for job in [asyncio.ensure_future(outbox.call_later(600, ada.bounce)) for _ in range(3)]}

        assert len({*jobs, *later}) == 3
        assert [await cluster.outbox.status(job) for job in (*jobs, *later)] == ["failed", "failed", "pending"]
        assert await cluster.outbox.cancel(jobs[0])
        assert [await cluster.outbox.status(job) for job in (*jobs, *later)] == [None, "failed", "pending"]

    async def test_pruning_distinguishes_finished_jobs(self, cluster: Cluster) -> None:
        async def store(name, key=None):
            job = await cluster.outbox.options(key=key).call_later(timedelta(hours=1), cluster.grain(Account, name).buy)
            return CallId(*job.rsplit("/", 1))

        ended = [await store("ada"), await store("bob", key="reused")]
        for job in ended:
            await cluster.outbox.cancel(str(job))
        stored = [await store("ada"), await store("bob", key="reused")]

        assert await cluster.grain(Account, "ada").ended([*stored, *ended]) == ended


class TestMemory(OutboxSuite):
    @pytest.fixture
    async def cluster(self) -> AsyncIterator[Cluster]:
        async with Cluster("outbox", kinds=[Account]) as cluster:
            yield cluster


@pytest.mark.thorough  # `TestShards` holds the same
class TestValkey(OutboxSuite):
    @pytest.fixture
    async def cluster(self, valkey: RedisServer) -> AsyncIterator[Cluster]:
        async with on_redis(valkey.url, 1) as cluster:
            yield cluster


class TestShards(OutboxSuite):
    @pytest.fixture
    async def cluster(self, valkey: RedisServer) -> AsyncIterator[Cluster]:
        async with on_redis(valkey.url, 5) as cluster:
            yield cluster


@pytest.mark.thorough  # `TestShards` holds the same
class TestRedisCluster(OutboxSuite):
    @pytest.fixture
    async def cluster(self, cluster_servers: ClusterServers) -> AsyncIterator[Cluster]:
        async with on_redis(cluster_servers.url, 5) as cluster:
            yield cluster


class TestPostgres(OutboxSuite):
    @pytest.fixture
    async def cluster(self, postgres: PostgresServer) -> AsyncIterator[Cluster]:
        states = PostgresStateStore(postgres.dsn)
        name = f"outbox-{uuid.uuid4().hex[:12]}"
        extensions = [states, Reminders(states.reminder_store())]
        async with Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=extensions) as cluster:
            yield cluster


async def test_split_stores_reject_outbox_but_deduplicate(postgres: PostgresServer):
    states = PostgresStateStore(postgres.dsn)
    name = f"outbox-{uuid.uuid4().hex[:12]}"
    async with Cluster(name, kinds=[Account], extensions=[states]) as cluster:
        ada, bob = cluster.grain(Account, "ada"), cluster.grain(Account, "bob")

        with pytest.raises(GrainError, match=ConfigError.__name__):
            await ada.send(bob, 1)
        await cluster.outbox.call(bob.receive_money, 5)

        async with asyncio.timeout(30):
            while await bob.has() != 105:
                await asyncio.sleep(0.05)
        assert await ada.has() == 100
