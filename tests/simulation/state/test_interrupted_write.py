"""A timeout that interrupts a write does not report a definite failure."""

import asyncio
from collections.abc import Callable
from typing import ClassVar

import pytest

from dbgrains import Grain, GrainError, Outcome, State, readonly, transaction, workflow
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.support.simulation import start_members


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def save(self) -> None:
        await self.balance.save(self.balance.value + 1)

    async def save_with_own_timeout(self) -> None:
        async with asyncio.timeout(0.05):
            await self.save()

    @transaction
    async def commit(self) -> None:
        self.balance.value += 1

    @transaction(across=True)
    async def commit_across(self) -> None:
        await self.context.grain(Account, "other").commit()
        self.balance.value += 1

    @transaction
    async def notify_and_commit(self) -> None:
        await self.context.grain(Bank, "one").notify()  # so that it must not run twice
        self.balance.value += 1

    @transaction
    async def hang(self) -> None:
        self.balance.value += 1
        await asyncio.sleep(10)

    async def save_and_hang(self) -> None:
        await self.save()
        await asyncio.sleep(10)

    async def on_receive(self, message: object) -> None:
        await self.save()

    @readonly
    async def read(self) -> int:
        return self.balance.value


class Bank(Grain):
    on_notify: ClassVar[Callable[[], None]]

    async def notify(self) -> None:
        Bank.on_notify()

    @workflow
    async def deposit(self) -> str:
        try:
            await self.context.grain(Account, "ada").notify_and_commit()
        except GrainError as error:
            return error.type_name
        return "stored"


def run(scenario):
    async def start(sim):
        [member] = await start_members(sim, "a")
        for identity in ("ada", "other"):
            await member.process.run(member.cluster.grain(Account, identity).read())
        await member.process.run(scenario(sim, member.cluster))

    with quiet():
        Simulation(Stage(kinds=lambda _: [Account.kind(turn_timeout_s=0.1), Bank])).run(start)


async def outcome_of(call):
    with pytest.raises(GrainError, match="TimeoutError") as raised:
        await call
    assert not raised.value.retryable
    return raised.value.outcome


@pytest.mark.parametrize("method", ["save", "save_with_own_timeout", "commit", "commit_across"])
def test_interrupted_write_may_have_run(method):
    async def scenario(sim, cluster):
        account = cluster.grain(Account, "ada")
        sim.link("a").deaf_to |= {"write", "write_several"}

        outcome = await outcome_of(getattr(account, method)())

        sim.link("a").heal()
        await asyncio.sleep(10)
        assert (outcome, await account.read()) == (Outcome.MAY_HAVE_RUN, 1)

    run(scenario)


def test_interrupted_write_of_on_receive_may_have_run():
    async def scenario(sim, cluster):
        sim.link("a").deaf_to.add("write")

        assert await outcome_of(cluster.request("ada", "account", "add")) is Outcome.MAY_HAVE_RUN

    run(scenario)


@pytest.mark.parametrize(("method", "balance"), [("hang", 0), ("save_and_hang", 1)])
def test_timeout_outside_a_write_is_a_definite_failure(method, balance):
    async def scenario(sim, cluster):
        account = cluster.grain(Account, "ada")

        assert (await outcome_of(getattr(account, method)()), await account.read()) == (Outcome.RAN, balance)

    run(scenario)


@pytest.mark.parametrize("is_stored", [True, False])
def test_retry_with_the_key_is_applied_once(is_stored):
    async def scenario(sim, cluster):
        account, link = cluster.grain(Account, "ada", idempotency_key="deposit 1"), sim.link("a")
        (link.deaf_to if is_stored else link.losing).add("write")
        assert await outcome_of(account.commit()) is Outcome.MAY_HAVE_RUN
        link.heal()

        await account.commit()

        assert await cluster.grain(Account, "ada").read() == 1

    run(scenario)


@pytest.mark.parametrize(("is_stored", "result"), [(True, "stored"), (False, "TimeoutError")])
def test_workflow_learns_the_outcome(is_stored, result):
    async def scenario(sim, cluster):
        link, notified = sim.link("a"), []

        def interrupt_commit():
            notified.append(sim.now)
            (link.deaf_to if is_stored else link.losing).add("write")
            asyncio.get_running_loop().call_later(0.05, link.heal)

        Bank.on_notify = interrupt_commit
        started = await cluster.grain(Bank, "one").deposit.start()

        assert await asyncio.wait_for(started.result(), 30) == result
        assert (len(notified), await cluster.grain(Account, "ada").read()) == (1, is_stored)

    run(scenario)
