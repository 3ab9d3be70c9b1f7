"""Readers, producers and callbacks that outlive the turn or transaction that started them."""

import asyncio
from contextlib import suppress
from datetime import timedelta
from functools import partial

import pytest

from dbgrains import (
    BatchingProducerConfig,
    Cluster,
    Grain,
    PublishingErrorDecision,
    RequestError,
    State,
    Topics,
    transaction,
)
from tests.support.topics import subscribe_as_stored
from tests.support.waiting import until


@pytest.mark.gate
async def test_abandoned_call_stops_reading_topic():
    class Inbox(Grain):
        async def on_started(self) -> None:
            self.mail = self.context.cluster.messages("mail", start="first")

        async def wait_for_mail(self) -> str:
            return (await anext(self.mail)).value

        async def ping(self) -> str:
            return "pong"

    async with Cluster("shop", kinds=[Inbox], extensions=[Topics(keep={"mail": timedelta(days=1)})]) as cluster:
        with pytest.raises(RequestError):
            await cluster.grain(Inbox, "ada", timeout=0.2).wait_for_mail()

        assert await cluster.grain(Inbox, "ada", timeout=10.0).ping() == "pong"
        await cluster.publisher().publish("mail", "hello")
        assert await cluster.grain(Inbox, "ada").wait_for_mail() == "hello"


@pytest.mark.gate
async def test_background_reader_outlives_caller():
    got, may_end = [], asyncio.Event()

    class Follower(Grain):
        async def begin(self) -> None:
            self.task = asyncio.create_task(self._follow())
            await may_end.wait()

        async def _follow(self) -> None:
            got.append((await anext(self.context.cluster.messages("mail", start="first"))).value)

    async with Cluster("shop", kinds=[Follower], extensions=[Topics(keep={"mail": timedelta(days=1)})]) as cluster:
        with pytest.raises(RequestError):
            await cluster.grain(Follower, "ada", timeout=0.2).begin()
        await cluster.publisher().publish("mail", "hello")
        may_end.set()

        await until(lambda: got == ["hello"])


async def test_on_error_can_save_after_failed_transaction():
    class Feed(Grain, transactional=False):
        errors = State(int, default=0)

        async def send(self) -> int:
            async def count(*_) -> PublishingErrorDecision:
                await self.errors.save(1)
                return PublishingErrorDecision.FAIL_BATCH_AND_CONTINUE

            config = BatchingProducerConfig(wait_for="delivered", on_error=count)
            with suppress(ValueError):
                async with transaction(self):
                    producer = self.context.cluster.batching_producer("news", config)
                    raise ValueError("no stock")
            async with producer:
                await asyncio.gather(producer.produce("offer"), return_exceptions=True)
            return self.errors.value

    async def fail(context) -> None:
        raise ValueError("no mail server")

    async with Cluster("shop", kinds=[Feed]) as cluster:
        await cluster.subscribe("news", fail)

        assert await cluster.grain(Feed, "one").send() == 1


async def test_transactional_callback_survives_interleaved_topic():
    async def priced(order: str) -> int:
        await both_came.wait()
        return len(order)

    class Till(Grain, transactional=False):
        total = State(int, default=0)

        @transaction
        async def on_receive(self, message):
            if isinstance(message, int):
                return await self.total.save(self.total.value + message)
            came.append(message)
            if len(came) == 2:
                both_came.set()
            return self.context.reenter_after(priced(message), lambda price: self.on_receive(price.result()))

        async def sum(self) -> int:
            return self.total.value

    came, both_came = [], asyncio.Event()
    async with Cluster("shop", kinds=[Till], extensions=[Topics(keep={"*": timedelta(days=1)})]) as cluster:
        till, publish = cluster.grain(Till, "one"), partial(cluster.publisher().publish, wait_for="delivered")
        for topic in ("north", "south"):
            await subscribe_as_stored(cluster, topic, till, guarantee="at_least_once")

        await asyncio.gather(publish("north", "tea"), publish("south", "milk"))

        assert await till.sum() == 7


async def test_retried_block_in_callback_is_applied_once():
    fails, other_came = {"order", "mail"}, asyncio.Event()

    class Book(Grain, transactional=False):
        lines = State(list[str], default=[])

        @transaction
        async def on_receive(self, message):
            if message in fails:
                fails.remove(message)
                raise ConnectionError("once")
            await self.lines.save([*self.lines.value, message])
            other_came.set()

        async def read(self) -> list[str]:
            return self.lines.value

    class PatientBook(Book):
        async def on_receive(self, message):
            step = super().on_receive

            async def again(_):
                await step(message)
                fails.remove("mail")
                raise ConnectionError("no mail was sent")

            try:
                await step(message)
            except ConnectionError:
                self.context.reenter_after(other_came.wait(), again)

    async with Cluster("shop", kinds=[PatientBook], extensions=[Topics(keep={"*": timedelta(days=1)})]) as cluster:
        book, publish = cluster.grain(PatientBook, "one"), partial(cluster.publisher().publish, wait_for="delivered")
        for topic in ("north", "south"):
            await subscribe_as_stored(cluster, topic, book, guarantee="at_least_once")

        ordering = asyncio.create_task(publish("north", "order"))
        await until(lambda: "order" not in fails)
        await asyncio.gather(ordering, publish("south", "other"))

        assert (await book.read(), fails) == (["other", "order"], set())
