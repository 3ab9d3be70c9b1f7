"""`durability="replicated"`, with real primaries and replicas."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager, suppress
from datetime import timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    DbIdentityLookup,
    Grain,
    GrainError,
    Outcome,
    RedisIdentityStorage,
    RedisReminderStore,
    RedisSubscriberStore,
    Reminders,
    State,
    StorageConfigError,
    StorageUnavailableError,
    SyncCluster,
    Topics,
    transaction,
)
from dbgrains.interfaces.state_store import Write
from dbgrains.jobs.queue.store import Place
from dbgrains.lookups.db.storage import SaveCode
from dbgrains.testing.cluster_fixture import open_storage
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.integration.support.redis_storage import storage_on
from tests.support.claims import claim
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.redis_replica import paused, replicated
from tests.support.redis_servers import ALL_SERVERS
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def deposit(self) -> None:
        await self.balance.save(self.balance.value + 1)

    async def deposit_with_retries(self) -> list[str]:
        balance, outcomes = self.balance.value + 1, []
        for _ in range(3):
            try:
                await self.balance.save(balance)
            except StorageUnavailableError as error:
                outcomes.append(error.outcome.name)
            else:
                outcomes.append("acknowledged")
        return outcomes

    @transaction
    async def credit(self) -> None:
        await self.balance.save(self.balance.value + 1)

    async def remind(self) -> None:
        await self.reminders.set("later", self.deposit, after=timedelta(hours=1))

    async def reminder_count(self) -> int:
        return len(await self.reminders.list())

    async def read(self) -> int:
        return self.balance.value


@asynccontextmanager
async def bank(url: str) -> AsyncIterator[Cluster]:
    await open_storage(RedisIdentityStorage(url), "bank")
    topics = Topics(keep={"payments": timedelta(hours=1)})
    config = ClusterConfig(request_timeout_s=40, shutdown_timeout_s=2)
    async with Cluster(
        "bank", kinds=[Account], redis=url, durability="replicated", extensions=[topics], config=config
    ) as cluster:
        yield cluster


def waits_on(server: RedisServer) -> int:
    return int(server.reply_to("INFO", "commandstats").partition("cmdstat_wait:calls=")[2].partition(",")[0])


@pytest.mark.slow
async def test_every_write_needs_replica():
    async with replicated() as (primary, replica), bank(primary.url) as cluster:
        ada, bob, eve = (cluster.grain(Account, name) for name in ("ada", "bob", "eve"))
        await asyncio.gather(ada.deposit(), bob.deposit(), eve.deposit(), cluster.publisher().publish("payments", 1))

        with paused(replica):
            saves, reminder, outbox, publish = await asyncio.gather(
                ada.deposit_with_retries(),
                bob.remind(),
                cluster.outbox.call_later(timedelta(hours=1), bob.deposit),
                asyncio.wait_for(cluster.publisher().publish("payments", 2), 2),
                return_exceptions=True,
            )
            assert (await eve.read(), await cluster.grain(Account, "inactive").read()) == (1, 0)

        assert saves == ["MAY_HAVE_RUN"] * 3
        assert isinstance(reminder, GrainError)
        assert isinstance(outbox, StorageUnavailableError)
        assert reminder.outcome is outbox.outcome is Outcome.MAY_HAVE_RUN
        assert isinstance(publish, TimeoutError)
        await until(lambda: equals(ada.read(), 2), timeout=30)


@pytest.mark.slow
async def test_unconfirmed_outbox_call_is_applied_once():
    async with replicated() as (primary, replica), bank(primary.url) as cluster:
        ada = cluster.grain(Account, "ada")
        await ada.deposit()
        await cluster.outbox.call_later(timedelta(seconds=1), ada.credit)

        with paused(replica):
            before = waits_on(primary)
            await until(lambda: waits_on(primary) > before + 2, timeout=30)
            assert await ada.read() == 1

        await until(lambda: equals(ada.read(), 2), timeout=60)
        await until(lambda: not primary.reply_to("KEYS", "*}:R:*"), timeout=60)
        assert await ada.read() == 2


async def equals(call: Any, expected: Any) -> bool:
    return await call == expected


@pytest.mark.slow
@pytest.mark.parametrize("server", ALL_SERVERS)
async def test_noop_retry_is_unconfirmed_after_reconnect(server):
    async with (
        replicated(server) as (primary, replica),
        storage_on(primary, timeout_s=1.0, durability="replicated") as storage,
    ):
        [granted] = await claim(storage, ("k/a", 1))
        await storage.write(0, "k/a", "a", granted.token, 0, Write({"": b"one"}))
        forget = Write(forgets=True)

        with paused(replica):
            for write in (forget, forget, Write()):
                with pytest.raises(StorageUnavailableError, match="no replica has confirmed"):
                    await storage.write(0, "k/a", "a", granted.token, 1, write)
                primary.reply_to("CLIENT", "KILL", "TYPE", "normal")
                with suppress(StorageUnavailableError):  # may find the connection closed
                    await storage.wait_for_replica(0)

        assert (await storage.write(0, "k/a", "a", granted.token, 1, forget)).code is SaveCode.OK
        await storage.wait_for_replica(0)
        assert replica.reply_to("EXISTS", "{dg:shop:0}:S:k/a", "{dg:shop:0}:W") == 0


@pytest.mark.gate
async def test_writes_share_wait_and_renewals_bypass_it():
    async with (
        replicated() as (primary, replica),
        storage_on(primary, timeout_s=30, durability="replicated") as storage,
    ):
        keys = [f"k/{number}" for number in range(100)]
        granted = await claim(storage, *((key, 1) for key in keys))

        def write_all(version: int) -> asyncio.Future[Any]:
            writes = (
                storage.write(0, key, "a", one.token, version, Write({"": b"x"}))
                for key, one in zip(keys, granted, strict=True)
            )
            return asyncio.gather(*writes)

        await write_all(0)  # loads the script
        before = waits_on(primary)
        with paused(replica):
            writes = write_all(1)
            await until(lambda: "blocked_clients:1" in primary.reply_to("INFO", "clients"))
            renewed = await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)
            assert renewed.expires_at > renewed.now
            assert not writes.done()

        assert {reply.code for reply in await writes} == {SaveCode.OK}
        assert waits_on(primary) - before == 1


@pytest.mark.thorough
@pytest.mark.parametrize(
    "deployment", [SentinelServers, lambda: ClusterServers(replicas=1)], ids=["sentinel", "cluster"]
)
async def test_acknowledged_writes_survive_failover(deployment):
    with deployment() as servers:
        is_sentinel = isinstance(servers, SentinelServers)
        async with bank(servers.url) as cluster:
            accounts = [cluster.grain(Account, str(number)) for number in range(20)]
            await asyncio.gather(*(call() for account in accounts for call in (account.deposit, account.remind)))
            await cluster.publisher().publish("payments", "paid")
            primary = servers.primary() if is_sentinel else servers.server_of(0)
            primary.reply_to("ACL", "SETUSER", "default", "-psync", "-sync")
            primary.reply_to("CLIENT", "KILL", "TYPE", "replica")

            errors = await asyncio.gather(*(account.deposit() for account in accounts), return_exceptions=True)

            assert any(errors)
            primary.kill()
            await asyncio.to_thread(servers.wait_for_promotion, *([] if is_sentinel else [0]), primary)

        async with Cluster(
            "bank", kinds=[Account], redis=servers.url, extensions=[Topics(keep={"payments": timedelta(hours=1)})]
        ) as cluster:
            for number, error in enumerate(errors):
                account = cluster.grain(Account, str(number), timeout=40)
                assert (await account.read(), await account.reminder_count()) == (1 if error else 2, 1)
            async with aclosing(cluster.messages("payments", start="first")) as messages:
                assert (await anext(messages)).value == "paid"


@pytest.mark.slow
def test_missing_replica_is_reported_at_startup():
    with (
        EmbeddedRedis() as redis,
        capture_logs() as logs,
        SyncCluster("bank", kinds=[Account], redis=redis.url, durability="replicated"),
    ):
        assert any(log["log_level"] == "error" and "too few replicas" in log["event"] for log in logs)


async def test_rejected_wait_is_reported_at_startup():
    async with EmbeddedRedis() as redis:
        redis.reply_to("ACL", "SETUSER", "default", "-wait")

        with pytest.raises(StorageConfigError, match="needs the WAIT command"):
            await Cluster("bank", kinds=[Account], redis=redis.url, durability="replicated").start_member()


URL = "redis://never-contacted.invalid"


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"durability": "always"}, "expected 'primary' or 'replicated'"),
        ({"redis": None, "postgres": "postgresql://never-contacted.invalid/bank"}, "there is no redis="),
        ({"lookup": DbIdentityLookup(RedisIdentityStorage(URL))}, "RedisIdentityStorage that waits for no replica"),
        ({"extensions": [Reminders(RedisReminderStore(URL))]}, "RedisReminderStore that waits for no replica"),
        ({"extensions": [Topics(RedisSubscriberStore(URL))]}, "RedisSubscriberStore that waits for no replica"),
    ],
)
def test_ineffective_durability_is_rejected(options, message):
    with pytest.raises(ConfigError, match=message):
        Cluster("bank", **{"redis": URL, "durability": "replicated"} | options)


@pytest.mark.gate
async def test_job_is_not_due_until_replicated():
    """A failover can still undo its transaction, whose retry stores another job."""
    async with SentinelServers(sentinels=1, down_after_s=30, options={"repl-diskless-sync-delay": 0}) as servers:
        reminders = Reminders(store := RedisReminderStore(servers.url, durability="replicated"))
        async with Cluster("bank", kinds=[Sleeper], extensions=[reminders]) as cluster:
            await asyncio.to_thread(servers.cut_replication)
            with pytest.raises(GrainError):
                await cluster.grain(Sleeper, "ada", timeout=30).store_job()

            pages = [store.due(queue, Place(0, None), 10) for queue in range(store.queues)]
            found = await asyncio.gather(*pages, return_exceptions=True)

    assert any(isinstance(one, StorageUnavailableError) for one in found)
    assert not any(one.due for one in found if not isinstance(one, StorageUnavailableError))


class Sleeper(Grain):
    async def store_job(self) -> None:
        await self.outbox.call(self.wake)

    async def wake(self) -> None:
        pass
