"""A handler gets its message again, if its `forget` fails after it has unsubscribed the grain."""

import asyncio
from datetime import timedelta
from typing import ClassVar
from uuid import uuid4

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, Reminders, State, StorageUnavailableError, Topics, readonly
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.testing import cluster_of
from tests.support.parameters import thorough_after_first
from tests.support.waiting import until

TOPIC = "orders/eu 1.0"
KEEP = {TOPIC: timedelta(days=1)}


class Bank(Grain, transactional=True):
    payouts = State(list[int], default=[])

    async def pay_out(self, amount: int) -> None:
        self.payouts.value.append(amount)

    @readonly
    async def paid(self) -> list[int]:
        return self.payouts.value


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def on_started(self) -> None:
        await self.context.cluster.subscribe(TOPIC, self)

    async def on_receive(self, message: int | str) -> None:
        if isinstance(message, int):
            self.balance.value += message
        else:
            await self.outbox.call(self.context.grain(Bank, "main").pay_out, self.balance.value)
            await self.forget()

    @readonly
    async def read(self) -> int:
        return self.balance.value


class Session(Grain, transactional=False):
    user = State(str, default="")
    handled: ClassVar[list[str]] = []

    async def open(self, guarantee: str) -> None:
        await self.user.save("ada")
        await self.context.cluster.subscribe(TOPIC, self, guarantee=guarantee)

    async def on_receive(self, message: str) -> None:
        self.handled.append(message)
        await self.forget()

    async def read(self) -> str:
        return self.user.value


@pytest.fixture(autouse=True)
def _due_at_once(monkeypatch):
    monkeypatch.setattr("dbgrains.state.deletion.resubscribing.DELAY_S", 0)
    Session.handled.clear()


@pytest.fixture(params=thorough_after_first(["memory", "redis", "postgres"]))
async def cluster(request):
    database = {} if request.param == "memory" else {request.param: request.getfixturevalue(f"{request.param}_url")}
    kinds, topics = [Bank, Account, Session], Topics(keep=KEEP)
    async with Cluster(f"bank-{uuid4().hex}", kinds=kinds, extensions=[topics], **database) as bank:
        yield bank


def after_first_unsubscribe(monkeypatch, fault) -> None:
    unsubscribe = Topics.unsubscribe

    async def once(*args, **options):
        monkeypatch.setattr(Topics, "unsubscribe", unsubscribe)
        await unsubscribe(*args, **options)
        await fault()

    monkeypatch.setattr(Topics, "unsubscribe", once)


async def lose_reply() -> None:
    raise StorageUnavailableError("the reply was lost")


async def has_no_reminder(cluster: Cluster, grain: str) -> bool:
    return all("resubscribe" not in entry.name for entry in await cluster.reminders.store.of_grain(grain))


async def subscribers(cluster: Cluster) -> int:
    return (await cluster.publisher().publish(TOPIC, 0)).subscribers


@pytest.mark.parametrize("fails", [True, False])
async def test_deleting_message_is_applied_once(cluster, monkeypatch, fails):
    bank = cluster.grain(Bank, "main")
    await cluster.grain(Account, "ada").read()
    if fails:
        after_first_unsubscribe(monkeypatch, lose_reply)

    await cluster.publisher().publish_batch(TOPIC, [5, 2, "close", 100])

    await until(bank.paid)
    assert await has_no_reminder(cluster, "account/ada")
    assert (await bank.paid(), await subscribers(cluster)) == ([7], 0)
    assert await cluster.grain(Account, "ada").read() == 0


async def test_handler_outside_a_transaction_runs_again(cluster, monkeypatch):
    session = cluster.grain(Session, "1")
    await session.open("at_least_once")
    after_first_unsubscribe(monkeypatch, lose_reply)

    await cluster.publisher().publish(TOPIC, "log out")

    await until(lambda: len(Session.handled) == 2)
    assert (await session.read(), await subscribers(cluster)) == ("", 0)


async def test_at_most_once_handler_does_not_run_again(cluster, monkeypatch):
    await cluster.grain(Session, "1").open("at_most_once")
    has_reminder = asyncio.Future()

    async def look_and_fail() -> None:
        has_reminder.set_result(not await has_no_reminder(cluster, "session/1"))
        await lose_reply()

    after_first_unsubscribe(monkeypatch, look_and_fail)

    await cluster.publisher().publish(TOPIC, "log out")

    assert not await has_reminder


@pytest.mark.parametrize(
    ("is_separate", "guarantee", "warns"),
    [(True, "at_least_once", True), (True, "at_most_once", False), (False, "at_least_once", False)],
)
async def test_warning_if_a_crash_could_lose_the_message(redis_url, is_separate, guarantee, warns):
    reminders = Reminders(MemoryReminderStore() if is_separate else None)
    async with Cluster("bank", kinds=[Session], redis=redis_url, extensions=[Topics(keep=KEEP), reminders]) as cluster:
        session = cluster.grain(Session, "1")
        await session.open(guarantee)

        with capture_logs() as logs:
            await cluster.publisher().publish(TOPIC, "log out")
            await until(lambda: Session.handled)
            assert await session.read() == ""

        assert any("can lose the message" in line["event"] for line in logs) is warns


@pytest.mark.gate
@pytest.mark.short_lease
@pytest.mark.parametrize("is_called", [False, True], ids=["inactive", "subscribed again by a call"])
async def test_deleting_message_survives_a_crash(monkeypatch, is_called):
    monkeypatch.setattr("dbgrains.state.deletion.resubscribing.DELAY_S", 1)
    is_unsubscribed = asyncio.Event()

    async def hang() -> None:
        is_unsubscribed.set()
        await asyncio.Event().wait()

    async with cluster_of(
        2, kinds=[Bank, Account], topics=True, extensions=lambda: [Reminders(), Topics(keep=KEEP)]
    ) as members:
        await members.members[0].grain(Account, "ada").read()
        owner = members.owner_of("ada", "account")
        (other,) = (member for member in members.members if member is not owner)
        after_first_unsubscribe(monkeypatch, hang)
        await other.publisher().publish_batch(TOPIC, [5, "close", 100])
        await is_unsubscribed.wait()

        await members.kill(owner)
        if is_called:
            assert await other.grain(Account, "ada").read() == 5

        await until(other.grain(Bank, "main").paid)
        assert (await other.grain(Bank, "main").paid(), await subscribers(other)) == ([5], 0)
