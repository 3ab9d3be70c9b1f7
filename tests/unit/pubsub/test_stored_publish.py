"""`outbox.publish`: messages that commit with a transaction."""

import asyncio
from dataclasses import dataclass
from datetime import timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, GrainError, MessageError, PoisonPill, State, Topics, transaction
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.clocks import next_tick

KEEP = {"bookings": timedelta(days=7)}


@dataclass
class Booked:
    number: int


class Hall(Grain, transactional=False):
    sold = State(list[int], default_factory=list)

    @transaction
    async def book(self, number: int) -> None:
        self.sold.value.append(number)
        await self.outbox.publish("bookings", Booked(number))
        if number < 0:
            raise GrainError("declined")

    @transaction
    async def numbers(self) -> list[int]:
        return self.sold.value


async def booked(cluster, count):
    messages = cluster.messages("bookings", start="first")
    async with asyncio.timeout(40):
        return [(await anext(messages)).value.number for _ in range(count)]


async def test_only_committed_messages_are_published():
    async with Cluster("shop", kinds=[Hall], messages=[Booked], extensions=[Topics(keep=KEEP)]) as cluster:
        hall = cluster.grain(Hall, "main")

        await hall.book(1)
        with pytest.raises(GrainError, match="declined"):
            await hall.book(-1)
        await hall.book(2)

        assert await booked(cluster, 2) == [1, 2]


async def test_client_publishes_unknown_class():
    async with cluster_of(2, client=True, extensions=lambda: [Topics(keep=KEEP)]) as fixture:
        fixture.client.register_messages(Booked)

        for number in range(20):
            await fixture.client.outbox.publish("bookings", Booked(number))
            await next_tick(fixture.members[0])  # another member may number the next job

        assert await booked(fixture.client, 20) == list(range(20))


@pytest.mark.parametrize(
    ("topic", "message", "error", "text"),
    [
        ("", 1, ConfigError, "topic"),
        ("bookings", Booked(1), MessageError, "not registered"),
        ("bookings", PoisonPill(), MessageError, "cannot be published"),
        ("bookings", [bytes(300_000)], ConfigError, "at most 262,144"),
    ],
)
async def test_unpublishable_message_is_rejected(topic, message, error, text):
    async with Cluster("shop") as cluster:
        with pytest.raises(error, match=text):
            await cluster.outbox.publish(topic, message)
