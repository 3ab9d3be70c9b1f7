"""A job or topic message whose transaction deletes its grain is applied once."""

from datetime import timedelta
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Reminders, State, Topics, group_commit, readonly
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from tests.support.waiting import until


class Bank(Grain, transactional=True):
    payouts = State(list[int], default=[])

    async def order(self, method: str) -> None:
        await self.outbox.call(getattr(self.context.grain(Account, "ada"), method))

    async def pay_out(self, amount: int) -> None:
        self.payouts.value.append(amount)

    @readonly
    async def paid(self) -> list[int]:
        return self.payouts.value


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    @group_commit
    async def deposit(self, amount: int = 1) -> int:
        self.balance.value += amount
        return self.balance.value

    async def close(self) -> None:
        await self.outbox.call(self.context.grain(Bank, "main").pay_out, self.balance.value)
        await self.forget()

    async def reset(self) -> None:
        await self.forget()

    async def follow(self) -> None:
        await self.context.cluster.subscribe("orders", self)

    async def on_receive(self, message: Any) -> None:
        if message == "close":
            await self.close()
        else:
            self.balance.value += message


@pytest.fixture
async def cluster():
    async with Cluster("bank", kinds=[Bank, Account], extensions=[Topics(keep={"orders": timedelta(days=1)})]) as bank:
        yield bank


async def paid(cluster: Cluster) -> list[int]:
    await cluster.reminders.pass_time(timedelta(minutes=10))
    return await cluster.grain(Bank, "main").paid()


async def replay(cluster: Cluster, *messages: object) -> None:
    """Deliver all messages to the account, as the topic does if a crash has lost the account's position."""
    ada = cluster.grain(Account, "ada")
    await cluster.subscribe("orders", ada, start="first")
    for message in messages:
        await cluster.publisher().publish("orders", message, wait_for="delivered")
    await cluster.unsubscribe("orders", ada)


async def test_redelivered_job_spares_the_new_grain(monkeypatch):
    async def is_lost(*_: object) -> None:
        """Write nothing, as when the member of the queue is killed."""

    async with cluster_of(1, kinds=[Bank, Account], site=MemorySite(), extensions=lambda: [Reminders()]) as members:
        first = members.members[0]
        for write in ("change", "cancel"):
            monkeypatch.setattr(first.reminders.store, write, is_lost)
        await first.grain(Account, "ada").deposit(5)
        await first.grain(Bank, "main").order("close")
        await until(first.grain(Bank, "main").paid)
        await first.grain(Account, "ada").deposit(2)

        await members.leave(first)
        second = await members.add_member()

        async def has_no_jobs() -> bool:
            return not await second.reminders.store.count("bank/main")

        await until(has_no_jobs)
        assert (await paid(second), await second.grain(Account, "ada").deposit(0)) == ([5], 2)


async def test_other_jobs_reach_the_deleted_grain(cluster):
    for method in ["deposit", "close", *["deposit"] * 5, "close"]:
        await cluster.grain(Bank, "main").order(method)

    assert await paid(cluster) == [1, 5]


@pytest.mark.parametrize("keys", [0, 5], ids=["no keys", "keys of several pages"])
async def test_redelivered_messages_spare_the_new_grain(cluster, keys, monkeypatch):
    monkeypatch.setattr("dbgrains.state.receipts.key_sweep.SWEEP_PAGE", 2)
    for key in range(keys):
        await cluster.grain(Account, "ada", idempotency_key=str(key)).deposit(0)
    await replay(cluster, 5, "close")
    assert await paid(cluster) == [5]

    await replay(cluster, 2, "close")
    await replay(cluster, 1)

    assert (await paid(cluster), await cluster.grain(Account, "ada").deposit(0)) == ([5, 2], 1)


async def test_grain_that_a_call_has_deleted_can_replay_its_topic(cluster):
    await replay(cluster, 5, "close", 2)
    await cluster.grain(Account, "ada").reset()

    await replay(cluster, 1)

    assert (await paid(cluster), await cluster.grain(Account, "ada").deposit(0)) == ([5, 5], 3)


@pytest.mark.parametrize("subscribes_itself", [False, True])
async def test_deleting_handler_with_a_job_gets_no_warning(cluster, subscribes_itself):
    ada = cluster.grain(Account, "ada")
    await (ada.follow() if subscribes_itself else cluster.subscribe("orders", ada))

    with capture_logs() as logs:
        await cluster.publisher().publish("orders", "close")
        await until(cluster.grain(Bank, "main").paid)

    assert not any("may be duplicated" in line["event"] for line in logs)
