"""After a lagging replica is promoted, what members have in memory agrees with the database again."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import pytest

from dbgrains import Cluster, DbgrainsError, Grain, State, Topics, transaction, workflow
from dbgrains.jobs.queue import grain as queue
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.postgres_standby import PostgresPair, Server
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]


class Ledger(Grain, transactional=False):
    entries = State(list[str], default_factory=list)

    def __init__(self, gate: asyncio.Event):
        self.gate = gate
        self.visits = 0

    @transaction
    async def on_receive(self, message: str) -> None:
        await self.gate.wait()
        self.entries.value.append(message)

    @transaction
    async def add(self, entry: str) -> None:
        await self.gate.wait()
        self.entries.value.append(entry)

    @transaction
    async def send(self, to: str, entry: str) -> None:
        await self.outbox.call(self.context.grain(Ledger, to).add, entry)

    async def read(self) -> list[str]:
        return sorted(self.entries.value)

    async def is_unvisited(self) -> bool:
        return not self.visits

    async def visit(self) -> int:
        self.visits += 1
        return self.visits


@pytest.fixture(params=["redis", "postgres", "both"])
def database(request):
    """The options of a cluster, a function that starts the lag, and one that loses all writes since."""
    with EmbeddedRedis(persistent=True, skip_quarantine=True, options={"appendonly": "no", "save": "3600 1"}) as redis:
        if request.param == "redis":
            url = f"{redis.url}?allow_data_loss=true"
            yield {"redis": url}, lambda: redis.command("SAVE"), lambda: redis.restart(crash=True)
            return
        with PostgresPair(synchronous=False) as pair:
            options = {"postgres": pair.url, "redis": redis.url if request.param == "both" else None}
            yield options, pair.pause_replication, lambda: (pair.promote(), pair.standby.stop(crashes=True))


async def has(ledger, *entries):
    async def is_so():
        with suppress(DbgrainsError):
            return await ledger.read() == list(entries)

    await until(is_so, 40)


async def test_lost_work_is_redone(database, monkeypatch):
    monkeypatch.setattr(queue, "REREAD_S", 3600)
    options, lag, fail_over = database
    gate = asyncio.Event()
    topics = Topics(keep=dict.fromkeys(["quiet", "busy", "keyed"], timedelta(hours=1)))
    async with Cluster("shop", kinds=[Ledger.kind(lambda: Ledger(gate))], extensions=[topics], **options) as shop:
        names = "intact", "loaded", "worker", "quiet", "busy", "keyed"
        intact, loaded, worker, quiet, busy, keyed = (shop.grain(Ledger, name, timeout=30) for name in names)
        for name in ("quiet", "busy", "keyed"):
            await shop.subscribe(name, shop.grain(Ledger, name), guarantee="at_least_once", timeout=30)
        publish = shop.publisher().publish
        await intact.visit()
        await intact.send("worker", "job")
        await publish("quiet", "a")
        await publish("busy", "a")

        await asyncio.to_thread(lag)
        gate.set()
        await loaded.add("lost")
        await publish("keyed", "a", idempotency_key="key")
        await asyncio.gather(has(worker, "job"), has(quiet, "a"), has(busy, "a"), has(keyed, "a"))
        await asyncio.gather(*(one.visit() for one in (worker, quiet, busy, keyed)))
        await asyncio.to_thread(fail_over)
        await asyncio.gather(publish("busy", "b", timeout=30), publish("keyed", "a", idempotency_key="key", timeout=30))

        await has(loaded)
        for ledger in (worker, quiet, busy, keyed):
            await until(ledger.is_unvisited, 40)  # it was recreated, so it shows what is stored
        await has(worker, "job")
        await has(quiet, "a")
        await has(busy, "a", "b")
        await has(keyed, "a")
        assert await intact.visit() == 2


class Payee(Grain, transactional=False):
    payments = State(int, default=0)

    def __init__(self, barrier: asyncio.Barrier):
        self.barrier = barrier

    @transaction
    async def credit(self) -> None:
        with suppress(asyncio.BrokenBarrierError):
            await self.barrier.wait()
        self.payments.value += 1

    @workflow
    async def pay(self) -> None:
        await self.credit()

    async def count(self) -> int:
        return self.payments.value


async def test_backlog_does_not_record_lost_steps():
    """The credits commit on the old primary, and the writes to the journals wait for a connection behind them."""
    barrier = asyncio.Barrier(100)
    with EmbeddedRedis(skip_quarantine=True) as redis, PostgresPair(synchronous=False) as pair:
        options = {"redis": redis.url, "postgres": f"{pair.url}?connect_timeout=2", "postgres_connections": 3}
        async with Cluster("shop", kinds=[Payee.kind(lambda: Payee(barrier))], **options) as shop:
            payees = [shop.grain(Payee, str(number), timeout=60) for number in range(20)]
            runs = [await payee.pay.start() for payee in payees]
            await until(lambda: barrier.n_waiting == len(payees), 40)
            await asyncio.to_thread(pair.pause_replication)
            await barrier.abort()
            await payees[5].count()
            with pair.primary.frozen():
                await asyncio.to_thread(pair.promote)
                await asyncio.gather(*(run.result() for run in runs))
            await asyncio.to_thread(pair.standby.stop, crashes=True)

        async with Cluster("shop", kinds=[Payee.kind(lambda: Payee(barrier))], **options) as shop:
            assert [await shop.grain(Payee, str(number), timeout=60).count() for number in range(20)] == [1] * 20


async def test_keyed_call_is_retryable_after_loss():
    barrier = asyncio.Barrier(2)
    with EmbeddedRedis(skip_quarantine=True) as redis, Server() as server:
        kinds = [Payee.kind(lambda: Payee(barrier), keep_keys=timedelta(days=1))]
        async with Cluster("shop", kinds=kinds, redis=redis.url, postgres=server.url) as shop:
            await barrier.abort()
            await shop.grain(Payee, "ada", timeout=30).credit()
            await asyncio.to_thread(server.sql, "UPDATE dbgrains_grains SET version = version - 1")
            keyed = shop.grain(Payee, "ada", idempotency_key="rent", timeout=30)

            with pytest.raises(DbgrainsError, match="StateLostError"):
                await keyed.credit()
            await keyed.credit()
