"""Cleanup on a Redis that has reached `maxmemory`. With a limit of one byte, no deletion frees memory for the next."""

import asyncio
import sys
from collections import Counter
from datetime import timedelta

import pytest

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, Reminders, State, transaction, workflow
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.redis_servers import ALL_SERVERS
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

SOON = timedelta(seconds=2)

attempts = Counter()


class Shop(Grain, transactional=False):
    sales = State(int, default=0)

    @transaction
    async def sell(self) -> int:
        self.sales.value += 1
        return self.sales.value

    async def sold(self) -> int:
        return self.sales.value

    async def sell_soon(self) -> None:
        await self.outbox.options(attempts=1).call_later(SOON, self.restock)

    async def restock(self) -> None:
        attempts[self.context.identity] += 1
        await self.sales.save(100)

    async def close(self) -> None:
        await self.forget()

    @workflow(keep=SOON)
    async def report(self) -> None:
        pass

    @workflow
    async def nap(self, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return "rested"

    @workflow
    async def audit(self) -> None:
        await self.report()
        await asyncio.sleep(3600)


@pytest.fixture
def server(request):
    with getattr(request, "param", EmbeddedRedis)(skip_quarantine=True) as server:
        yield server


def member(server, kind=Shop, **options):
    return Cluster("shop", kinds=[kind], redis=server.url, **options)


def limit_memory(server, size):
    assert server.reply_to("CONFIG", "SET", "maxmemory", str(size)) == "OK"


async def until_deleted(server, pattern):
    await until(lambda: not server.reply_to("KEYS", pattern), timeout=40)


async def command(server, *words):
    arguments = "-m", "dbgrains", *words, "--yes", "--cluster", "shop", "--redis", server.url
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments)
    assert await process.wait() == 0


@pytest.mark.parametrize("server", ALL_SERVERS, indirect=True)
async def test_runs_expire_despite_blocked_writes(server):
    names = [str(number) for number in range(20)]
    async with member(server) as cluster:
        shops = [cluster.grain(Shop, name) for name in names]
        await asyncio.gather(*(shop.sell_soon() for shop in shops))
        naps = await asyncio.gather(*(shop.nap.start(SOON.seconds) for shop in shops))
        await asyncio.gather(*(shop.report() for shop in shops))
        limit_memory(server, 1)
    attempts.clear()

    async with member(server, extensions=[Reminders(calls_max=1)]) as cluster:
        await until_deleted(server, "*:S:shop.report/*")
        assert not attempts
        limit_memory(server, 0)

        for nap in naps:
            assert await cluster.workflow(nap.id).result() == "rested"
        await until_deleted(server, "*:R:shop/*")
        assert {await cluster.grain(Shop, name).sold() for name in names} == {100}


async def test_child_expires_before_its_parent(server):
    async with member(server) as cluster:
        await cluster.grain(Shop, "a").audit.start()
        while not await cluster.runs(Shop.report, state="done").count():
            await asyncio.sleep(0.02)
        limit_memory(server, 1)

        await until_deleted(server, "*:E:journal:shop.report/*")


@pytest.mark.parametrize("count", [1, 100])
async def test_sweep_deletes_only_expired_keys(server, count):
    async with member(server, Shop.kind(keep_keys=timedelta(days=1))) as cluster:
        await cluster.grain(Shop, "a", idempotency_key="live").sell()
    [keys] = server.reply_to("KEYS", "*:E:dbgrains.keys:*")
    config = ClusterConfig(idempotency_ttl_s=2, request_timeout_s=3)
    async with member(server, Shop.kind(keep_keys=2), config=config) as cluster:
        for number in range(count):
            await cluster.grain(Shop, "a", idempotency_key=str(number)).sell()
        limit_memory(server, 1)

        await until(lambda: server.reply_to("HLEN", keys) == 1, timeout=40)
        assert await cluster.grain(Shop, "a", idempotency_key="live").sell() == 1


async def test_unused_grain_expires(server):
    kind = Shop.kind(forget_after=SOON)
    async with member(server, kind) as cluster:
        await cluster.grain(Shop, "a").sell()
        limit_memory(server, 1)

    async with member(server, kind):
        await until_deleted(server, "*:S:shop/a")


async def test_grain_with_retention_is_readable(server):
    kind = Shop.kind(forget_after=timedelta(days=1))
    async with member(server, kind) as cluster:
        await cluster.grain(Shop, "a").sell()
        limit_memory(server, 1)

    async with member(server, kind) as cluster:
        assert await cluster.grain(Shop, "a").sold() == 1


async def test_rejected_writes_block_no_deletion(server):
    async with member(server) as cluster:
        old, new = cluster.grain(Shop, "old"), cluster.grain(Shop, "new")
        await old.sell()
        await cluster.subscribe("news", old, guarantee="at_most_once")
        run = await old.nap.start(0)
        await run.result()
        limit_memory(server, 1)

        for call in (old.sell, old.restock, new.sell, new.sell, new.report):
            with pytest.raises(GrainError, match=r"memory is full.*keep_keys") as caught:
                await call()
            assert caught.value.retryable
        assert await old.sold() == 1
        assert await run.delete()
        await old.close()

        assert server.reply_to("KEYS", "*:S:shop*") == []


async def test_operator_deletes_runs_and_grains(server):
    async with member(server) as cluster:
        await cluster.grain(Shop, "a").sell()
        await cluster.grain(Shop, "a").nap.start(3600)
        await cluster.grain(Shop, "b").nap(0)
        limit_memory(server, 1)

    async with member(server):
        await command(server, "workflows", "shop.nap", "--state", "done", "--delete")
        await command(server, "forget", "shop/a")

    assert server.reply_to("KEYS", "*:S:shop*") == []
