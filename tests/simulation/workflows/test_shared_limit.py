"""A `workflow.limit` that several services share, in virtual time."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from dbgrains import ClusterConfig, Grain, Reminders, workflow
from dbgrains.testing import cluster_of, virtual_clock
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.workflows.operations.history import read_history

sent = []


async def deliver(text: str) -> None:
    sent.append(text)


class Order(Grain):
    @workflow
    async def send(self, concurrency: int) -> None:
        async with workflow.limit("mail", concurrency=concurrency):
            await workflow.step("send", deliver, self.context.identity)
            if self.context.identity.startswith("slow"):
                await workflow.wait("delivered")


class Newsletter(Order): ...


@asynccontextmanager
async def mail_services():
    sent.clear()
    async with cluster_of(1, kinds=[Order], config=ClusterConfig(), extensions=lambda: [Reminders()]) as fixture:
        yield fixture, fixture.members[0]


async def start(cluster, cls, identity, concurrency=1):
    """Start a run, and let it reach the limit. It needs virtual time."""
    run = await cluster.grain(cls, identity).send.start(concurrency)
    await asyncio.sleep(2)
    return run


@pytest.mark.gate
@pytest.mark.parametrize("is_busy_at_return", [False, True])
def test_unhosted_runs_are_passed_over_and_keep_their_place(is_busy_at_return, monkeypatch):
    async def scenario():
        async with mail_services() as (fixture, shop):
            holder = await start(shop, Order, "slow")
            marketing = await fixture.add_member([Newsletter])
            for name in "abc":
                await start(shop, Newsletter, name)
            await fixture.leave(marketing)
            await holder.signal("delivered")
            holder = await start(shop, Order, "slow too")
            await start(shop, Order, "last")
            assert sent == ["slow", "slow too"]

            if is_busy_at_return:
                await fixture.add_member([Newsletter])
            await holder.signal("delivered")
            if not is_busy_at_return:
                await asyncio.sleep(10)
                await fixture.add_member([Newsletter])
            await shop.pass_time(6)

    monkeypatch.setattr("dbgrains.workflows.cluster_limit.grain.SKIPS_MAX", 2)
    virtual_clock.run(scenario())

    assert sent[2:] == (["a", "b", "c", "last"] if is_busy_at_return else ["last", "a", "b", "c"])


def test_a_waiting_run_names_the_holders_and_other_numbers_are_logged(caplog):
    async def scenario():
        async with mail_services() as (_, shop):
            first, second, waiter = [await start(shop, Order, f"slow {number}", 2) for number in range(3)]
            assert (await waiter.status()).limit_holders == (first.id, second.id)
            assert (await first.status()).limit_holders == ()
            assert f"held by {first.id}, {second.id}" in (await read_history(shop, waiter.id)).status.problem
            assert "changed the numbers" not in caplog.text

            await start(shop, Order, "urgent", 10)
            assert "limit='mail' change='concurrency from 2 to 10'" in caplog.text

    virtual_clock.run(scenario())


entries = []


async def enter(name: str) -> None:
    entries.append((name, Receipt.SIM.now))


class Receipt(Grain):
    SIM: Simulation

    @workflow
    async def send(self, concurrency: int | None, per_second: float) -> None:
        async with workflow.limit("mail", concurrency=concurrency, per_second=per_second):
            await workflow.step("send", enter, self.context.identity)


class Offer(Receipt): ...


@pytest.mark.gate
@pytest.mark.parametrize(
    ("concurrency", "count", "window_s"), [pytest.param(None, 1, 30, marks=pytest.mark.slow), (20, 2, 1)]
)
def test_grants_to_a_crashed_service_neither_stall_nor_exceed_a_rate(seed, concurrency, count, window_s):
    offers, receipts = [f"offer {n}" for n in range(4 * count)], [f"receipt {n}" for n in range(3 * count)]
    kinds = [Receipt]

    async def scenario(sim):
        async def send(cls, names):
            for name in names:
                await shop.process.run(shop.cluster.grain(cls, name).send.start(concurrency, count / window_s))

        entries.clear()
        Receipt.SIM = sim
        await sim.open_database()
        shop = await sim.add_member("shop")
        kinds[:] = [Offer]
        marketing = await sim.add_member("marketing")
        await asyncio.sleep(5)
        await send(Offer, offers)
        await sim.until(lambda: entries)
        await asyncio.sleep(window_s / count - 0.2)  # the next grant is sent before the crash is noticed
        marketing.crash()
        await asyncio.sleep(150)  # the jobs of the grants back off

        await send(Receipt, receipts)
        await sim.until(lambda: entries[-1][0] in receipts, timeout_s=15)
        await sim.add_member("marketing")
        await sim.until(lambda: len(entries) == len(offers + receipts), timeout_s=15 + 6 * window_s)

    Simulation(Stage(kinds=lambda sim: list(kinds), extensions=lambda sim: [Reminders()]), seed=seed).run(scenario)

    names, times = zip(*entries, strict=True)
    assert sorted(names) == sorted(offers + receipts)
    assert min(later - earlier for earlier, later in zip(times, times[count:], strict=False)) > 0.99 * window_s
