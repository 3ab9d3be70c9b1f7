"""Payments between grains in a simulated cluster whose members and database fail."""

import asyncio
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import Grain, readonly
from dbgrains.config import ClusterConfig
from dbgrains.errors import DbgrainsError
from dbgrains.outbox.extension import Reminders
from dbgrains.state.value import State
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.simulation.support.random_faults import strike
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client

ACCOUNTS, AT_FIRST = 8, 1000


class Account(Grain, transactional=True):
    balance = State(int, default=AT_FIRST)

    async def send(self, to: str, amount: int) -> None:
        self.balance.value -= amount
        await self.outbox.call(self.context.grain(Account, to).receive_money, amount)

    async def receive_money(self, amount: int) -> None:
        self.balance.value += amount

    async def spend(self, amount: int) -> None:
        """Pay somebody who takes three seconds."""
        left = self.balance.value - amount
        await asyncio.sleep(3)
        self.balance.value = left

    @readonly
    async def has(self) -> int:
        return self.balance.value


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first(range(6)))
@pytest.mark.parametrize("shards", [1, 3])
def test_money_is_conserved_under_faults(seed: int, shards: int):
    """This holds even if the database loses its latest writes: it loses both sides of a payment, or neither.

    The restart must fail the requests in flight. Otherwise a job can be recorded as done after its credit was lost.
    """

    async def scenario(sim: Simulation) -> None:
        draw = sim.random("payments")
        client = await start_with_client(sim, ("one", "two", "three"))
        accounts: list[Any] = [client.cluster.grain(Account, str(number)) for number in range(ACCOUNTS)]
        sent = 0
        for _ in range(5):
            for _ in range(20):
                one, other = draw.sample(range(ACCOUNTS), 2)
                try:
                    await client.process.run(accounts[one].send(str(other), draw.randint(1, 50)))
                    sent += 1
                except DbgrainsError:
                    pass  # applied or not, no money is lost
            await strike(sim, draw, ["crash", "pause", "leave", "stall", "restart with downtime", "lost replies"])
        await sim.until(lambda: not sim.primary.reminders("simulated").entries, timeout_s=300)

        balances = [await client.process.run(account.has()) for account in accounts]
        assert sum(balances) == ACCOUNTS * AT_FIRST
        assert sent > 20
        assert len(set(balances)) > 1

    stage = Stage(kinds=lambda sim: [Account], extensions=lambda sim: [Reminders()], shards=shards)
    Simulation(stage, seed=seed).run(scenario)


async def member_with_active_accounts(sim):
    await sim.open_database()
    member = await sim.add_member("one")
    assert await member.process.run(member.cluster.grain(Account, "bob").has()) == AT_FIRST
    # The first job of a queue cannot start without a write.
    await member.process.run(member.cluster.grain(Account, "ada").send("bob", 0))
    await sim.until(lambda: not sim.primary.reminders("simulated").entries)
    return member


async def pay_and_wait_for_credit(sim, member):
    """Return the database as it was before the credit."""
    await member.process.run(member.cluster.grain(Account, "ada").send("bob", 10))
    before, deadline = sim.primary.snapshot(), sim.now + 5
    while await member.process.run(member.cluster.grain(Account, "bob").has()) == AT_FIRST:
        assert sim.now < deadline
        await sim.sleep(0.0001)
    return before


def test_lost_completed_payment_is_redone():
    """The database rolls back to before the call, before the queue can record the call's completion."""

    async def scenario(sim: Simulation) -> None:
        member = await member_with_active_accounts(sim)
        member.link.losing = {"change reminders"}
        before = await pay_and_wait_for_credit(sim, member)

        sim.primary.restart(lose_after=before)
        member.link.heal()
        await sim.until(lambda: not sim.primary.reminders("simulated").entries)
        member.crash()
        other = await sim.add_member("two")

        assert await other.process.run(other.cluster.grain(Account, "bob").has()) == AT_FIRST + 10

    stage = Stage(kinds=lambda sim: [Account], extensions=lambda sim: [Reminders()])
    Simulation(stage, seed=1).run(scenario)


@pytest.mark.parametrize(("downtime_s", "credited"), [(0.05, 10), (0, 0)])
def test_credit_lost_just_before_its_job_completes(downtime_s: float, credited: int, caplog):
    """A failed write makes the queue resend the job. A restart that fails none is the exception in `data-loss.md`."""

    async def scenario(sim: Simulation) -> None:
        member = await member_with_active_accounts(sim)
        before = await pay_and_wait_for_credit(sim, member)

        sim.primary.is_refusing = True
        await sim.sleep(downtime_s)
        sim.primary.restart(lose_after=before)
        sim.primary.resume()
        await sim.until(lambda: not sim.primary.reminders("simulated").entries)
        await sim.until(lambda: "may have lost data" in caplog.text)
        member.crash()
        other = await sim.add_member("two")

        assert await other.process.run(other.cluster.grain(Account, "bob").has()) == AT_FIRST + credited

    stage = Stage(kinds=lambda sim: [Account], extensions=lambda sim: [Reminders()])
    Simulation(stage, seed=1).run(scenario)


def test_unacknowledged_payment_is_not_undone():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("one")
        ada, bob = (member.cluster.grain(Account, name, timeout=20) for name in ("ada", "bob"))
        assert await member.process.run(bob.has()) == AT_FIRST
        await member.process.run(ada.send("bob", 10))
        member.link.deaf_to = {"write"}
        await sim.until(lambda: "account/bob" in sim.shard().states)
        spending = member.spawn(bob.spend(1))
        await sim.sleep(4)  # it has started while the previous save is unacknowledged
        member.link.heal()

        await sim.until(spending.done)
        spent = 0 if spending.exception() else 1
        await sim.until(lambda: not sim.primary.reminders("simulated").entries, timeout_s=60)

        assert await member.process.run(bob.has()) == AT_FIRST + 10 - spent

    stage = Stage(kinds=lambda sim: [Account], extensions=lambda sim: [Reminders()])
    Simulation(stage, seed=1).run(scenario)


def test_jobs_that_time_out_in_a_mailbox_keep_their_order():
    begun = []

    class Printer(Grain):
        async def queue(self) -> None:
            for page in range(5):
                await self.outbox.call(self.print, page)

        async def print(self, page: int) -> None:
            begun.append(page)
            await asyncio.sleep(4)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("one")
        await member.process.run(member.cluster.grain(Printer, "1").queue())
        await sim.until(lambda: len(set(begun)) == 5, 120)

    Simulation(Stage(kinds=lambda _: [Printer], extensions=lambda _: [Reminders(call_timeout_s=10)])).run(scenario)

    assert begun == [0, 1, 2, 3, 4]


def test_order_survives_lapsed_lease():
    lines = []

    class Book(Grain):
        async def plan(self) -> None:
            for number in range(100):
                await self.outbox.call_later(timedelta(seconds=2 + number / 10), self.write, number)

        async def write(self, number: int) -> None:
            lines.append(number)

    async def scenario(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        await member.process.run(member.cluster.grain(Book, "one").plan())
        await simulation.sleep(3)
        simulation.primary.stall()
        await simulation.sleep(4)
        simulation.primary.resume()
        await simulation.until(lambda: len(set(lines)) == 100)

    Simulation(Stage(kinds=lambda _: [Book], config=ClusterConfig(), extensions=lambda _: [Reminders()])).run(scenario)

    assert list(dict.fromkeys(lines)) == list(range(100))
