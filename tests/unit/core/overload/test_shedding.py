"""Load shedding, in virtual time. The store and the CPU each serve `CAPACITY` calls per second."""

import asyncio
import functools
import time
from collections import Counter
from contextlib import asynccontextmanager
from unittest import mock

import httpx
import pytest

from dbgrains import DbgrainsError, Grain, Outcome, State, idempotent, oneway, workflow
from dbgrains.asgi import gateway
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.config import ClusterConfig
from dbgrains.errors import OverloadedError, StorageUnavailableError
from dbgrains.telemetry.metrics import METRICS
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.virtual_clock import VirtualClock

CAPACITY = 50
GRAINS = 100

started: list[str] = []


class Till(Grain, transactional=True):
    total = State(int, default=0)

    @idempotent
    async def add(self, label: str = "") -> None:
        started.append(label)
        self.total.value += 1

    @oneway
    async def add_later(self, label: str) -> None:
        await self.add(label)

    async def add_through(self, label: str) -> None:
        await self.context.grain(Till, label).add(label)

    async def on_receive(self, label: str) -> None:
        await self.add(label)

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @workflow
    async def add_in_step(self, label: str) -> None:
        await self.context.grain(Till, label).add(label)

    @workflow
    async def idle(self) -> None:
        pass


class Pricer(Grain):
    """Has no state and awaits nothing, so its calls take the inline invoker."""

    async def quote(self, work_s: float = 1 / CAPACITY) -> None:
        started.append("quote")
        asyncio.get_running_loop().pass_time(work_s)


class StatefulPricer(Pricer, transactional=True):
    price = State(int, default=0)


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**parameters):
        async def scenario():
            with mock.patch.object(time, "perf_counter", asyncio.get_running_loop().time):  # for the time slices
                await test(**parameters)

        started.clear()
        virtual_clock.run(scenario())

    return run


class BusyDatabase(MemoryDatabase):
    def __init__(self):
        super().__init__(VirtualClock().wall)
        self.disks, self.write_s = asyncio.Semaphore(1), 1 / CAPACITY
        self.failing_writes = 0

    async def perform(self, verb, step, timeout_s):
        if verb == "write":
            async with self.disks:
                await asyncio.sleep(self.write_s)
            if self.failing_writes:
                self.failing_writes -= 1
                raise StorageUnavailableError("no answer")
        return await super().perform(verb, step, timeout_s)


@asynccontextmanager
async def a_shop():
    site = MemorySite(BusyDatabase())
    async with cluster_of(
        1, kinds=[Till, Pricer, StatefulPricer], site=site, client=True, topics=True, config=ClusterConfig(), seed=1
    ) as shop:
        yield shop


async def outcome_of(call):
    try:
        await call
    except DbgrainsError as error:
        return "shed" if type(error) is OverloadedError else error.outcome
    return "ok"


async def offer(call, rate, seconds):
    """Make `rate` calls per second, and count the outcomes of the second half."""
    now = asyncio.get_running_loop().time
    calls, start = [], now()
    for number in range(rate * seconds):
        if (early_s := start + number / rate - now()) > 0:
            await asyncio.sleep(early_s)
        calls.append(asyncio.create_task(outcome_of(call(number))))
    return Counter((await asyncio.gather(*calls))[len(calls) // 2 :])


def adding(caller):
    return lambda number: caller.grain(Till, str(number % GRAINS), timeout=1).add(str(number))


@asynccontextmanager
async def an_overloaded_shop():
    async with a_shop() as shop:
        load = asyncio.create_task(offer(adding(shop.members[0]), 2 * CAPACITY, 8))
        await asyncio.sleep(5)
        yield shop
        assert (await load)["shed"]


async def burst(call, count=20):
    return Counter(await asyncio.gather(*(outcome_of(call(f"burst-{number}")) for number in range(count))))


@pytest.mark.slow
@pytest.mark.parametrize("is_local", [True, False])
@in_virtual_time
async def test_overloaded_member_serves_its_capacity(is_local):
    async with a_shop() as shop:
        caller = shop.members[0] if is_local else shop.client
        outcomes = await offer(adding(caller), 2 * CAPACITY, 10)

        assert set(outcomes) == {"ok", "shed"}
        assert outcomes["ok"] >= 0.9 * 5 * CAPACITY
        assert sum(int(label) >= 10 * CAPACITY for label in started) == outcomes["ok"]
        [metric] = (metric for metric in METRICS if metric.name == "dbgrains_calls_shed")
        assert sum(count for _, count in metric.read(shop.members[0])) >= outcomes["shed"]

        await asyncio.sleep(3)
        assert await burst(lambda name: caller.grain(Till, name, timeout=2).add(), 90) == {"ok": 90}


@pytest.mark.gate
@in_virtual_time
async def test_brief_outage_does_not_shed_burst():
    async with a_shop() as shop:
        shop.site.database.failing_writes = CAPACITY
        calls = (shop.client.grain(Till, str(number % GRAINS), timeout=60).add() for number in range(3 * GRAINS))
        outcomes = Counter(await asyncio.gather(*map(outcome_of, calls)))

        assert outcomes == {"ok": 3 * GRAINS}
        assert shop.site.database.failing_writes == 0


@pytest.mark.gate
@pytest.mark.parametrize("kind", [Pricer, StatefulPricer])
@in_virtual_time
async def test_backlog_in_link_is_shed(kind):
    async with a_shop() as shop:
        outcomes = await offer(lambda n: shop.client.grain(kind, str(n % 20), timeout=1).quote(), 2 * CAPACITY, 10)

        assert set(outcomes) == {"ok", "shed"}
        assert outcomes["ok"] >= 0.9 * 5 * CAPACITY


@pytest.mark.parametrize("kind", [Pricer, StatefulPricer])
@in_virtual_time
async def test_deadline_counts_from_arrival(kind):
    async with a_shop() as shop:
        pricer = shop.client.grain(kind, "one", timeout=1)
        await pricer.quote()
        await burst(lambda _: pricer.quote(), 5 * CAPACITY)
        await asyncio.sleep(5)

        assert len(started) < 1.5 * CAPACITY


@pytest.mark.thorough
@in_virtual_time
async def test_workflow_starts_are_shed():
    async with a_shop() as shop:
        outcomes = await offer(lambda n: shop.client.grain(Till, str(n), timeout=1).idle.start(), 2 * CAPACITY, 6)

        assert set(outcomes) == {"ok", "shed"}


@pytest.mark.thorough
@pytest.mark.parametrize("cause", ["hot grain", "slow method"])
@in_virtual_time
async def test_other_grains_still_get_their_bursts(cause):
    async with a_shop() as shop:

        def call(number):
            if cause == "hot grain":
                return shop.client.grain(Till, "hot", timeout=1).add()
            return shop.client.grain(Till, str(number % 20), timeout=1).wait(2)

        load = asyncio.create_task(offer(call, 2 * CAPACITY, 8))
        await asyncio.sleep(4)
        others = await offer(lambda n: shop.client.grain(Till, f"other-{n}", timeout=2).add(), 2 * CAPACITY, 1)

        assert set(others) == {"ok"}
        assert set(await load) != {"ok"}


@pytest.mark.gate
@pytest.mark.parametrize(
    ("kind", "is_shed"), [pytest.param(Pricer, True, marks=pytest.mark.inline_turns), (StatefulPricer, False)]
)
@in_virtual_time
async def test_cpu_hogging_grain_fails_alone(kind, is_shed):
    """Inline calls queue in the link, which all grains share. Others queue in the mailbox, and time out there."""
    async with a_shop() as shop:
        hot, others = await asyncio.gather(
            offer(lambda _: shop.client.grain(kind, "hot", timeout=1).quote(), 2 * CAPACITY, 10),
            offer(lambda n: shop.client.grain(kind, str(n % 20), timeout=1).quote(), 10, 10),
        )

        assert bool(hot["shed"]) == is_shed
        assert 0 < hot["ok"] < hot.total()
        assert set(others) == {"ok"}


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["one-way", "job", "topic", "nested call", "call step"])
@in_virtual_time
async def test_accepted_work_is_not_shed(way):
    async with an_overloaded_shop() as shop:
        member = shop.members[0]

        async def send(name):
            till, other = member.grain(Till, name), member.grain(Till, f"before-{name}")
            match way:
                case "one-way":
                    await till.add_later(name)
                case "job":
                    await member.outbox.call(till.add, name)
                case "topic":
                    await member.subscribe(name, till, guarantee="at_most_once")
                    await member.publisher().publish(name, name)
                case "nested call":
                    await other.add_through(name)
                case "call step":
                    await other.add_in_step(name)

        with mock.patch("dbgrains.core.overload.shedding.WAIT_MAX_S", -1):  # sheds whatever may be shed
            assert await outcome_of(member.grain(Till, "plain").add()) == "shed"
            async with asyncio.timeout(1):
                assert await burst(send, 3) == {"ok": 3}
            await asyncio.sleep(1)
            assert sum(label.startswith("burst") for label in started) == 3


@pytest.mark.gate
@in_virtual_time
async def test_shed_resend_may_have_run():
    async with an_overloaded_shop() as shop:
        call = asyncio.create_task(shop.client.grain(Till, "one").add("resent"))
        while "resent" not in started:
            assert not call.done()
            await asyncio.sleep(0.001)
        with mock.patch("dbgrains.core.overload.shedding.WAIT_MAX_S", -1):
            shop.site.network.break_streams("process 2")
            with pytest.raises(DbgrainsError, match="is overloaded") as raised:
                await call

        assert raised.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.slow
@in_virtual_time
async def test_gateway_responds_with_503():
    async with an_overloaded_shop() as shop:
        transport = httpx.ASGITransport(gateway(shop.client, kinds=[Till]))
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as http:
            responses = await asyncio.gather(*(http.post(f"/till/{n}/add", json={}) for n in range(50)))

        assert {(one.status_code, one.headers.get("Retry-After")) for one in responses} == {(200, None), (503, "1")}


@pytest.mark.thorough
@in_virtual_time
async def test_shedding_stops_if_store_is_only_slow():
    async with a_shop() as shop:
        load = asyncio.create_task(offer(adding(shop.members[0]), 2 * CAPACITY, 60))
        await asyncio.sleep(5)
        shop.site.database.disks, shop.site.database.write_s = asyncio.Semaphore(1000), 0.3

        assert set(await load) == {"ok"}


@in_virtual_time
async def test_burst_of_remote_calls_lets_other_tasks_run():
    async with a_shop() as shop:
        pricers = [shop.client.grain(StatefulPricer, str(number)) for number in range(50)]
        await asyncio.gather(*(pricer.quote(0) for pricer in pricers))
        started.clear()

        burst = asyncio.gather(*(pricer.quote() for pricer in pricers))
        counts = {0}
        while not burst.done():
            await asyncio.sleep(0)
            counts.add(len(started))

        assert counts == set(range(51))
