"""Reminders are set, cancelled and acknowledged atomically with their grain's state."""

from collections.abc import AsyncIterator
from datetime import datetime, timedelta
from typing import Any

import pytest

from dbgrains import Cluster, Grain, State, transaction
from dbgrains.backends.redis.reminders import RedisReminderStore
from dbgrains.errors import GrainError, ReminderOutdatedError
from dbgrains.jobs.queue.calls import headers_for
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import REMINDERS_ID, CallReminded
from dbgrains.jobs.queue.rules import Progress
from dbgrains.jobs.reminders.schedule import to_us
from dbgrains.lookups.single_node import SingleNodeIdentityLookup
from dbgrains.outbox.extension import Reminders

DAY = timedelta(days=1)


class Account(Grain, transactional=False):
    """Pays a fee each day."""

    paid = State(int, default=0)
    calls = State(int, default=0, name="calls")

    async def open(self, name: str = "fee", *, fails: bool = False) -> bool:
        async with transaction(self):
            await self.paid.save(0)
            reminder = await self.reminders.set(name, self.pay, every=DAY, attempts=1)
            assert await self.reminders.list() == []
            again = await self.reminders.set(name, self.pay, every=DAY, attempts=1)
            if fails:
                raise GrainError("changed my mind")
        [stored] = await self.reminders.list()
        return reminder == again and abs(stored.due - reminder.due) < timedelta(minutes=1)

    async def close(self, *, fails: bool = False) -> list[bool]:
        async with transaction(self):
            found = [await self.reminders.cancel("fee"), await self.reminders.cancel("fee")]
            await self.paid.save(-1)
            if fails:
                raise GrainError("changed my mind")
        return found

    async def pay(self, due: datetime) -> None:
        async with transaction(self):
            await self.paid.save(self.paid.value + 1)
            await self.reminders.acknowledge()
        raise GrainError("the receipt could not be printed")

    async def once(self) -> None:
        await self.reminders.set("retry", self.retry, after=DAY)

    async def retry(self) -> None:
        async with transaction(self):
            await self.paid.save(self.paid.value + 1)
            await self.reminders.set("retry", self.retry, after=DAY)
            await self.reminders.acknowledge()

    async def last(self) -> None:
        await self.reminders.set("only", self.finish, after=DAY)

    async def finish(self) -> None:
        async with transaction(self):
            await self.reminders.acknowledge()
            await self.paid.save(self.paid.value + 1)

    async def acknowledge(self, *, in_step: bool) -> None:
        if in_step:
            async with transaction(self):
                await self.reminders.acknowledge()
        else:
            await self.reminders.acknowledge()

    async def seen(self) -> tuple[int, list[datetime]]:
        return self.paid.value, [one.due for one in await self.reminders.list()]


@pytest.fixture
async def reminders() -> AsyncIterator[Reminders]:
    found = Reminders()
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=[found]):
        yield found


def account(reminders: Reminders) -> Account:
    return reminders._runtime.cluster.grain(Account, "ada")


async def test_reminder_commits_with_block(reminders: Reminders):
    assert await account(reminders).open()

    await reminders.pass_time(DAY)

    assert (await account(reminders).seen())[0] == 1


async def test_failed_block_neither_sets_nor_cancels(reminders: Reminders):
    with pytest.raises(GrainError, match="my mind"):
        await account(reminders).open(fails=True)
    assert await account(reminders).seen() == (0, [])

    await account(reminders).open()
    before = await account(reminders).seen()
    with pytest.raises(GrainError, match="my mind"):
        await account(reminders).close(fails=True)

    assert await account(reminders).seen() == before
    assert await account(reminders).close() == [True, False]
    assert await account(reminders).seen() == (-1, [])


async def test_ack_survives_later_failure(reminders: Reminders, caplog: pytest.LogCaptureFixture):
    await account(reminders).open()
    _, [first] = await account(reminders).seen()

    await reminders.pass_time(3 * DAY + timedelta(hours=1))

    assert await account(reminders).seen() == (3, [first + 3 * DAY])
    assert "failed for good" not in caplog.text


async def test_duplicate_call_changes_nothing(reminders: Reminders):
    await account(reminders).open()
    [stored] = reminders.store.table.entries.values()  # type: ignore[attr-defined]
    system = reminders._runtime.cluster.system
    call = CallReminded("account", "ada", "pay", stored.due_us, 5.0, headers_for(stored, Progress()))
    answers = []

    for _ in range(2):  # as from a member that doesn't host the kind
        with pytest.raises(GrainError) as error:
            await system.root.request_async(system.pid_of(REMINDERS_ID), call)
        answers.append(error.value.type_name)

    assert answers == ["GrainError", ReminderOutdatedError.__name__]
    paid, [due] = await account(reminders).seen()
    assert (paid, to_us(due)) == (1, stored.due_us + 86_400_000_000)


async def test_reminder_can_reschedule_itself(reminders: Reminders):
    await account(reminders).once()
    await account(reminders).last()

    await reminders.pass_time(3 * DAY + timedelta(hours=1))

    paid, dues = await account(reminders).seen()
    assert (paid, len(dues)) == (4, 1)


async def test_cancelled_reminder_call_has_no_effect():
    reminders = Reminders()

    class Contract(Grain, transactional=False):
        renewed = State(int, default=0)

        async def sign(self) -> None:
            await self.reminders.set("renewal", self.renew, after=DAY)

        async def renew(self) -> None:
            async with transaction(self):
                await self.renewed.save(self.renewed.value + 1)
                await self.reminders.acknowledge()
                await self.reminders.set("renewal", self.renew, after=DAY)
                assert await reminders.store.cancel("contract/c", "renewal")

        async def seen(self) -> tuple[int, int]:
            return self.renewed.value, len(await self.reminders.list())

    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Contract], extensions=[reminders]):
        contract = reminders._runtime.cluster.grain(Contract, "c")
        await contract.sign()

        await reminders.pass_time(DAY)

        assert await contract.seen() == (0, 0)


async def test_name_allows_any_characters(reminders: Reminders):
    await account(reminders).open("ein Name | \u00e9\u4e16 %20")

    await reminders.pass_time(DAY)

    assert (await account(reminders).seen())[0] == 1


@pytest.mark.parametrize(("in_step", "named"), [(False, "async with transaction"), (True, "not called by a reminder")])
async def test_ack_requires_reminder_call(reminders: Reminders, in_step: bool, named: str):
    with pytest.raises(GrainError, match=named):
        await account(reminders).acknowledge(in_step=in_step)


async def test_separate_store_is_rejected_in_block():
    class Elsewhere(MemoryReminderStore):
        @property
        def is_in_this_process(self) -> bool:
            return False

    found = Reminders(Elsewhere())
    async with Cluster(name="test", lookup=SingleNodeIdentityLookup(), kinds=[Account], extensions=[found]):
        with pytest.raises(GrainError, match="state is in another database") as error:
            await account(found).open()

        assert error.value.type_name == "ConfigError"


async def test_transactional_reminder_needs_same_database():
    class Elsewhere(MemoryReminderStore):
        is_in_this_process = False

    class Plan(Grain, transactional=False):
        paid = State(int, default=0)

        async def begin(self, method: str) -> None:
            await self.reminders.set(method, getattr(self, method), after=timedelta(days=1))

        @transaction
        async def charge(self) -> None:
            await self.paid.save(1)

        async def greet(self) -> None:
            await self.paid.save(0)

    async with Cluster("test", kinds=[Plan], extensions=[Reminders(Elsewhere())]) as cluster:
        await cluster.grain(Plan, "ada").begin("greet")
        with pytest.raises(GrainError, match=r"Reminders\(states.reminder_store\(\)\)"):
            await cluster.grain(Plan, "ada").begin("charge")

        assert [one.name for one in await cluster.reminders.store.of_grain("plan/ada")] == ["greet"]


def test_redis_server_id_omits_secrets():
    one: Any = RedisReminderStore("redis://:secret@localhost/1")

    assert one.location == "redis://:***@localhost:6379/1"


class Membership(Grain, transactional=False):
    fees = State(int, default=0)

    async def open(self) -> None:
        await self.reminders.set("fee", self.charge, every=timedelta(days=1))

    async def charge(self) -> None:
        async with transaction(self):
            self.fees.value += 1
            await self.reminders.acknowledge()
        raise ConnectionError("failed to send the receipt")

    async def count(self) -> int:
        return self.fees.value


async def test_later_failure_is_not_retried():
    async with Cluster("club", kinds=[Membership]) as cluster:
        membership = cluster.grain(Membership, "ada")
        await membership.open()

        await cluster.reminders.pass_time(timedelta(days=3, hours=1))

        assert await membership.count() == 3
