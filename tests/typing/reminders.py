"""Reminders and outboxes as a user writes them, for mypy and pyright. It is checked, never run."""

from datetime import datetime, timedelta
from functools import partial
from typing import assert_type

from dbgrains import (
    Cluster,
    Extension,
    Grain,
    GrainOutbox,
    GrainReminders,
    JobStatus,
    MemoryReminderStore,
    Outbox,
    OutboxWithOptions,
    RedisReminderStore,
    Reminder,
    Reminders,
    ReminderStore,
    SingleNodeIdentityLookup,
    State,
    transaction,
)


class Subscription(Grain):
    async def start(self) -> None:
        assert_type(self.reminders, GrainReminders)
        reminder = await self.reminders.set("renew", self.renew, every=timedelta(days=30), until=datetime.now())
        assert_type(reminder, Reminder)
        assert_type(reminder.due, datetime)
        await self.reminders.set("report", self.report, cron="0 8 * * MON", zone="Europe/Berlin", missed="skip")
        await self.reminders.set("wrong", self.renew, missed="twice")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        assert_type(await self.reminders.cancel("renew"), bool)
        assert_type(await self.reminders.list(), list[Reminder])

    async def renew(self) -> None:
        async with transaction(self):
            await self.reminders.acknowledge()

    async def report(self, due: datetime) -> None: ...


class Order(Grain, transactional=False):
    parcel = State(str, default="")

    async def place(self, other: Order) -> None:
        assert_type(self.outbox, GrainOutbox)
        assert_type(self.context.outbox, GrainOutbox)
        async with transaction(self):
            await self.outbox.call(self.fulfil, "visa", amount=5)
        await self.outbox.call_later(timedelta(hours=6), other.fulfil, "visa", 5)
        await self.outbox.call_at(datetime.now(), other.fulfil, "visa", 5)
        await self.outbox.call(self.fulfil, 5)  # type: ignore[call-arg]  # pyright: ignore

    async def fulfil(self, card: str, amount: int) -> None:
        assert_type(self.outbox.call_id, str)

    @transaction
    async def cancel(self, why: str) -> int:
        await self.parcel.save(why)
        return 1

    async def change(self) -> None:
        assert_type(await self.cancel("too late"), int)


async def store_calls(cluster: Cluster, order: Order) -> None:
    assert_type(cluster.outbox, Outbox)
    await cluster.outbox.call(order.cancel, why="too late")
    options = cluster.outbox.options(key="17", attempts=5, on_failure=partial(order.cancel, "unpaid"))
    assert_type(options, OutboxWithOptions)
    job = assert_type(await options.call(order.fulfil, "visa", 5), str)
    assert_type(await options.call_later(timedelta(hours=6), order.fulfil, "visa", 5), str)
    await options.call(order.fulfil, 5)  # type: ignore[call-arg]  # pyright: ignore
    cluster.outbox.options(on_failure=order.cancel)  # type: ignore[arg-type]  # pyright: ignore
    assert_type(await cluster.outbox.status(job), JobStatus | None)
    assert_type(await cluster.outbox.cancel(job), bool)


async def stores(url: str) -> None:
    found: list[ReminderStore] = [MemoryReminderStore(), RedisReminderStore(url)]
    extensions: list[Extension] = [Reminders(found[0])]
    cluster = Cluster("shop", lookup=SingleNodeIdentityLookup(), kinds=[Subscription], extensions=extensions)
    await cluster.reminders.pass_time(timedelta(days=30))
