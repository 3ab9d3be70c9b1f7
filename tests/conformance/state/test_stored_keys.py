"""Stored idempotency keys on each database."""

import asyncio
import uuid
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest
from redis.asyncio import Redis

from dbgrains import Cluster, ClusterConfig, GrainError, PostgresStateStore, RedisIdentityStorage, Reminders, Topics
from dbgrains.backup.file_format import read_export
from dbgrains.model.identity import key_form
from dbgrains.testing.cluster_fixture import open_storage
from dbgrains.testing.waiting import until
from tests.support.backup import exported, imported, postgres_place, redis_place
from tests.support.keyed_account import Account, ada, reactivate
from tests.support.redis_replica import paused, replicated

pytestmark = pytest.mark.slow


@asynccontextmanager
async def bank_on(*, redis=None, name=None, keep_keys=timedelta(hours=1), **options):
    name = name or f"bank-{uuid.uuid4().hex[:8]}"
    if redis is not None:
        await open_storage(RedisIdentityStorage(redis), name)
        options["redis"] = redis
    async with Cluster(name, kinds=[Account.kind(keep_keys=keep_keys)], **options) as cluster:
        yield cluster


def stores_in(server):
    states = PostgresStateStore(server.dsn)
    return [states, Reminders(states.reminder_store())]


class KeysSuite:
    @pytest.fixture
    async def bank(self, stores):
        async with bank_on(**stores) as cluster:
            yield cluster

    async def test_first_answer_is_final_without_data(self, bank):
        for _ in range(2):
            assert not await ada(bank, "a").withdraw(5)
            with pytest.raises(GrainError, match="too little"):
                await ada(bank, "a").pay(5)
            await reactivate(bank)
            assert await ada(bank, "a").deposit_twice(5) == [5, 10]

            assert await reactivate(bank) == 10

    async def test_deletion_outside_a_transaction_keeps_its_key(self, bank):
        await ada(bank).deposit(5)
        await ada(bank, "a").close()
        await ada(bank).deposit(7)

        with pytest.raises(GrainError, match="deleted"):
            await ada(bank, "a").close()
        assert await reactivate(bank) == 7

    async def test_keys_outlive_their_activation(self, bank):
        await ada(bank, "a").deposit(5)
        await reactivate(bank)

        assert [await ada(bank, key).deposit(5) for key in "ba"] == [10, 5]

    async def test_each_commit_publishes_once(self, stores):
        extensions = [*stores.pop("extensions", ()), Topics(keep={"deposits": timedelta(days=1)})]
        async with bank_on(extensions=extensions, **stores) as bank, asyncio.timeout(40):
            with pytest.raises(GrainError, match="overdrawn"):
                await ada(bank).deposit_and_announce(-1)
            for amount in (1, 1, 2, 1, 3):
                await ada(bank, str(amount)).deposit_and_announce(amount)
                await reactivate(bank)

            messages = bank.messages("deposits", start="first")
            assert [(await anext(messages)).value for _ in range(3)] == [1, 2, 3]

    async def test_expired_keys_are_deleted(self, stores):
        async with bank_on(keep_keys=0.1, config=ClusterConfig(idempotency_ttl_s=0.1), **stores) as bank:

            async def is_swept():
                return not await bank.reminders.store.of_grain(key_form("account", "ada"))

            await ada(bank, "a").deposit(5)
            await ada(bank).leave()
            await until(is_swept, timeout=30)

            assert await ada(bank).stored_keys() == 0
            assert await ada(bank, "a").deposit(5) == 10


class TestMemory(KeysSuite):
    @pytest.fixture
    def stores(self):
        return {}


class TestRedis(KeysSuite):
    @pytest.fixture
    def stores(self, valkey):
        return {"redis": valkey.url}

    @pytest.mark.parametrize("count", [3, pytest.param(1_500, marks=pytest.mark.thorough)])
    async def test_keys_need_no_sorted_set(self, bank, valkey, tmp_path, count):
        keys = [str(number) for number in range(count)]
        balances = [await ada(bank, key).deposit(1) for key in keys]
        async with Redis.from_url(valkey.url) as redis:
            (sorted_set,) = await redis.keys(f"*{bank.name}*:O:dbgrains.keys:*")
            await redis.delete(sorted_set)
            await reactivate(bank)

            assert [await ada(bank, key).deposit(1) for key in keys] == balances

            await exported(redis_place(bank.name, valkey.url), tmp_path / "bank.jsonl", bank.name)
            parts = read_export(tmp_path / "bank.jsonl")
            assert len({name for part in parts for name, _ in part.maps["dbgrains.keys"]}) == count

    async def test_sweep_needs_no_sorted_set(self, valkey):
        brief = {"keep_keys": 0.1, "config": ClusterConfig(idempotency_ttl_s=0.1)}
        async with bank_on(redis=valkey.url, **brief) as bank, Redis.from_url(valkey.url) as redis:

            async def is_swept():
                return not await redis.keys(f"*{bank.name}*dbgrains.keys*")

            for number in range(1_500):
                await ada(bank, str(number)).deposit(1)
            await redis.delete(*await redis.keys(f"*{bank.name}*:O:dbgrains.keys:*"))

            await until(is_swept, timeout=40)

    @pytest.mark.thorough
    @pytest.mark.parametrize("command", ["hscan", "info"])
    async def test_user_may_lack_a_command(self, valkey, command):
        keys, name = [str(number) for number in range(1_500)], f"bank-{uuid.uuid4().hex[:8]}"
        await open_storage(RedisIdentityStorage(valkey.url), name)
        async with Redis.from_url(valkey.url) as redis:
            await redis.execute_command("ACL", "SETUSER", name, "on", ">secret", "~*", "+@all", f"-{command}")
        async with bank_on(name=name, redis=valkey.url.replace("//", f"//{name}:secret@")) as bank:
            balances = [await ada(bank, key).deposit(1) for key in keys]
            await reactivate(bank)

            assert [await ada(bank, key).deposit(1) for key in keys] == balances


@pytest.mark.thorough
class TestRedisCluster(KeysSuite):
    @pytest.fixture
    def stores(self, cluster_servers):
        return {"redis": cluster_servers.url}


@pytest.mark.thorough
class TestPostgres(KeysSuite):
    @pytest.fixture
    def stores(self, postgres):
        return {"extensions": stores_in(postgres)}


@pytest.mark.thorough
class TestPostgresWithRemindersInRedis(KeysSuite):
    @pytest.fixture
    def stores(self, postgres, valkey):
        return {"redis": valkey.url, "extensions": [PostgresStateStore(postgres.dsn)]}

    async def test_each_commit_publishes_once(self, bank):
        """Two databases cannot commit together, so the call is rejected."""
        with pytest.raises(GrainError, match="another database"):
            await ada(bank, "a").deposit_and_announce(1)


@pytest.mark.thorough
async def test_duplicate_is_unconfirmed_without_replica():
    async with replicated() as (primary, replica), bank_on(redis=primary.url, durability="replicated") as bank:
        await ada(bank, "a").deposit(5)
        await reactivate(bank)

        with paused(replica), pytest.raises(GrainError, match="replica"):
            await ada(bank, "a").deposit(5)

        assert await ada(bank, "a").deposit(5) == 5


@pytest.mark.thorough
async def test_export_carries_keys_and_their_expiry(tmp_path, valkey, postgres):
    async with bank_on(redis=valkey.url) as old:
        await ada(old, "a").deposit(5)
        await exported(redis_place(old.name, valkey.url), tmp_path / "bank.jsonl", old.name)

    await imported(postgres_place(old.name, postgres.dsn), tmp_path / "bank.jsonl")

    async with bank_on(name=old.name, extensions=stores_in(postgres)) as new:
        assert await ada(new, "a").deposit(5) == 5
        await new.reminders.pass_time(timedelta(hours=2))
        assert await ada(new).stored_keys() == 0
