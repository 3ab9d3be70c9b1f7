"""The annotation of `on_receive` registers message classes."""

from dataclasses import dataclass, make_dataclass
from typing import TYPE_CHECKING, Annotated

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, State, UnknownMessageTypeError, transaction
from dbgrains.testing.cluster_fixture import cluster_of

if TYPE_CHECKING:
    from decimal import Decimal


@dataclass
class Placed:
    sku: str


@dataclass
class Cancelled:
    sku: str


Namesake = make_dataclass("Placed", [("sku", str)])


class Warehouse(Grain, transactional=False):
    seen = State(list[str], default_factory=list)

    @transaction
    async def on_receive(self, event: "Annotated[Placed | Cancelled, 'an order']") -> None:
        self.seen.value.append(repr(event))

    async def events(self) -> list[str]:
        return self.seen.value


class Shop(Grain):
    async def on_receive(self, event: Namesake) -> None: ...


class Till(Grain):
    async def on_receive(self, amount: "Decimal") -> None: ...


async def test_annotated_classes_cross_members():
    async with cluster_of(2, kinds=[Warehouse, Till], topics=True) as fixture:
        one, two = fixture.members
        warehouse = one.grain(Warehouse, "berlin")
        await one.subscribe("orders", warehouse, guarantee="at_most_once")

        await one.publisher().publish("orders", Placed("tea"), wait_for="delivered")
        await two.publisher().publish("orders", Cancelled("tea"), wait_for="delivered")

        assert await warehouse.events() == ["Placed(sku='tea')", "Cancelled(sku='tea')"]


async def test_name_clash_needs_explicit_name():
    async with cluster_of(1, kinds=[Warehouse, Shop], topics=True) as fixture:
        (member,) = fixture.members
        with pytest.raises(UnknownMessageTypeError):
            await member.publisher().publish("orders", Placed("tea"))

        member.remote.serializers.register(Namesake, "shop.Placed")

        assert (await member.publisher().publish_batch("orders", [Placed("tea"), Namesake("tea")])).accepted == 2


@pytest.mark.parametrize(("settings", "count"), [({}, 1), ({"kinds": [Warehouse]}, 0), ({"messages": [Placed]}, 0)])
async def test_unregistered_class_warns_once_in_memory(settings, count):
    async with Cluster("shop", **settings) as cluster:
        with capture_logs() as logs:
            result = await cluster.publisher().publish_batch("orders", [Placed("tea"), Placed("pot"), "plain"])

    assert result.accepted == 3
    assert sum("not registered" in line["event"] for line in logs) == count


async def test_message_that_stops_validating_arrives_as_published():
    received, sold_out = [], set()

    @dataclass
    class Offer:
        skus: list[str]

        def __post_init__(self):
            if sold_out.intersection(self.skus):
                raise ValueError("sold out")

    class Buyer(Grain):
        async def on_receive(self, offer: Offer) -> None:
            received.append(offer.skus)

    async with cluster_of(1, kinds=[Buyer], topics=True) as fixture:
        (member,) = fixture.members
        member.remote.serializers.register(Offer)
        await member.subscribe("offers", member.grain(Buyer, "ada"), guarantee="at_most_once")
        offer = Offer(["tea"])

        publishing = member.publisher().publish("offers", offer, wait_for="delivered")
        sold_out.add("tea")
        offer.skus.append("pot")
        await publishing

    assert received == [["tea"]]
