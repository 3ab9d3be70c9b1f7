"""A call with a field that its grain's member would ignore moves the grain to a newer member that declares it."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import field, make_dataclass
from typing import Annotated, Literal, NotRequired, TypedDict

import msgspec
import pytest
from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
from pydantic import Field, create_model

from dbgrains import Cluster, Grain, Reminders, State, oneway, reentrant, transaction, workflow
from dbgrains.api import generated
from dbgrains.config import RemoteConfig
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.testing.simulation.storm import quiet


def line(has_note):
    return make_dataclass("Line", [("sku", str), *[("note", str, field(default=""))] * has_note])


def plain(has_note):
    cls = line(has_note)
    return cls, cls("tea", *["gift"] * has_note)


def nested(has_note):
    cls, value = plain(has_note)
    basket = make_dataclass("Basket", [("lines", dict[str, list[cls | None]])])
    return basket, basket({"note": [None, value]})


def struct_as_array(has_note):
    cls = msgspec.defstruct("Line", [("sku", str), *[("note", str, "")] * has_note], array_like=True)
    return cls, cls("tea", *["gift"] * has_note)


def tagged_union(has_note):
    cls = msgspec.defstruct("Line", [("sku", str), *[("note", str, "")] * has_note], tag=True)
    other = msgspec.defstruct("Fee", [("sku", str), ("note", str, "")], tag=True)
    return cls | other, cls("tea", *["gift"] * has_note)


def typed_dict(has_note):
    fields = {"sku": str} | ({"note": NotRequired[str]} if has_note else {})
    return TypedDict("Line", fields), {"sku": "tea"} | ({"note": "gift"} if has_note else {})


def model(has_note):
    note = {"note": (str, Field("", alias="Note"))} if has_note else {}
    cls = create_model("Line", kind=(Literal["line"], "line"), sku=(str, ...), **note)
    return cls, cls(sku="tea", Note="gift")


def union_of_models(has_note):
    cls, value = model(has_note)
    return Annotated[cls | create_model("Fee", kind=(Literal["fee"], "fee")), Field(discriminator="kind")], value


class Release:
    """The classes of an application. `seen` has the release and the argument of each call."""

    def __init__(self, name, seen, annotation, value):
        self.value = value

        class Order(Grain, transactional=True):
            count = State(int, default=0)

            async def ping(self) -> None:
                pass

            async def place(self, item: annotation) -> None:
                self.count.value += 1
                seen.append((name, "gift" in repr(item)))

            @oneway
            async def place_one_way(self, item: annotation) -> None:
                await self.place(item)

            @reentrant
            async def place_concurrently(self, item: annotation) -> None:
                await self.place(item)

            async def place_and_watch(self, item: annotation) -> AsyncIterator[int]:
                await self.place(item)
                yield 1

        class Shop(Grain, transactional=True):
            @transaction(across=True)
            async def sell(self, order: Order) -> None:
                await order.place(value)

            async def sell_in_job(self, order: Order) -> None:
                await self.outbox.call(order.place, value)

            @workflow
            async def sell_in_run(self, order: Order) -> None:
                await order.place(value)

        self.Order, self.Shop = Order, Shop


def deploy(describe, work, *, has_note=(False, True), members=("new",)):
    """Activate an order on an old member, start `members`, and run `work` on the first. Returns what the order saw."""
    seen = []
    old, new = (Release(name, seen, *describe(flag)) for name, flag in zip(("old", "new"), has_note, strict=True))
    kinds = [old.Order]

    async def scenario(sim):
        await sim.open_database()
        first = await sim.add_member("first")
        await first.process.run(first.cluster.grain(old.Order, "1").ping())
        started = []
        for number, name in enumerate(members):
            await sim.sleep(1)
            kinds[:] = [new.Order, new.Shop] if name == "new" else [old.Order]
            started.append(await sim.add_member(f"{name}-{number}"))
        await sim.sleep(5)
        await started[0].process.run(work(started[0].cluster, new, old))
        await sim.sleep(5)

    with quiet():
        Simulation(Stage(kinds=lambda _: list(kinds), extensions=lambda _: [Reminders()])).run(scenario)
    return seen


async def place(cluster, new, old):
    await cluster.grain(new.Order, "1").place(new.value)


@pytest.mark.parametrize("describe", [plain, nested, struct_as_array, tagged_union, typed_dict, model, union_of_models])
def test_a_new_field_moves_the_grain(describe):
    assert deploy(describe, place) == [("new", True)]


@pytest.mark.parametrize(
    "call",
    [
        lambda grain, new: grain(new.Order, "1", idempotency_key="k").place(new.value),
        lambda grain, new: grain(new.Order, "1").place_one_way(new.value),
        lambda grain, new: grain(new.Order, "1").place_concurrently(new.value),
        lambda grain, new: items_of(grain(new.Order, "1").place_and_watch(new.value)),
        lambda grain, new: grain(new.Shop, "s", idempotency_key="k").sell(grain(new.Order, "1")),
    ],
    ids=["keyed", "one-way", "reentrant", "stream", "across"],
)
def test_each_sort_of_call_moves_the_grain(call):
    assert deploy(plain, lambda cluster, new, _: call(cluster.grain, new)) == [("new", True)]


async def items_of(stream):
    return [item async for item in stream]


@pytest.mark.parametrize("method", ["sell_in_job", "sell_in_run"])
def test_jobs_and_runs_move_no_grain(method):
    async def work(cluster, new, old):
        await getattr(cluster.grain(new.Shop, "s"), method)(cluster.grain(new.Order, "1"))

    assert deploy(plain, work) == [("old", False)]


def test_a_call_without_the_new_field_moves_no_grain():
    async def work(cluster, new, old):
        await cluster.grain(new.Order, "1").place(old.value)

    assert deploy(typed_dict, work) == [("old", False)]


def test_a_field_that_the_newer_member_lacks_too_moves_no_grain():
    def gains_another_field(has_note):
        cls = make_dataclass("Line", [("sku", str), *[("colour", str, field(default=""))] * has_note])
        return cls, plain(True)[1]

    assert deploy(gains_another_field, place) == [("old", False)]


def test_a_removed_field_moves_no_grain():
    assert deploy(plain, place, has_note=(True, False)) == [("old", False)]


def test_the_grain_avoids_a_later_member_with_the_old_code():
    assert deploy(plain, place, members=("new", "old", "old", "old")) == [("new", True)]


@pytest.mark.slow
async def test_the_first_call_of_a_new_member_moves_the_grain():
    """In Redis, the old member finds the new one only at its next poll."""
    seen = []
    old, new = Release("old", seen, *plain(False)), Release("new", seen, *plain(True))
    async with EmbeddedRedis(skip_quarantine=True) as redis:

        def member(release):
            return Cluster("shop", kinds=[release.Order], redis=redis.url, remote=RemoteConfig.bind_to_localhost())

        async with member(old) as older:
            await older.grain(old.Order, "1", timeout=60).ping()
            async with member(new) as newer:
                await newer.grain(new.Order, "1", timeout=60).place(new.value)

    assert seen == [("new", True)]


@pytest.mark.parametrize("describe", [plain, union_of_models])
def test_members_with_the_same_code_never_check_a_call(describe):
    async def scenario(sim):
        await sim.open_database()
        node = (await sim.add_member("first")).cluster._running_node("test")
        joining = asyncio.ensure_future(sim.add_member("second"))
        for _ in range(300):
            assert node.activator.kinds["order"].check_fields is None
            await sim.sleep(0.01)
        await joining

    with quiet():
        Simulation(Stage(kinds=lambda _: [Release("old", [], *describe(False)).Order])).run(scenario)


def protobuf_service(has_note, seen):
    """The kind and the client that the generator would write."""
    file = descriptor_pb2.FileDescriptorProto(name="shop.proto", syntax="proto3")
    kinds = descriptor_pb2.FieldDescriptorProto
    item = file.message_type.add(name="Line")
    for number, name in enumerate(["sku", "note"][: 1 + has_note], start=1):
        item.field.add(name=name, number=number, type=kinds.TYPE_STRING)
    file.message_type.add(name="Basket").field.add(
        name="lines", number=1, type=kinds.TYPE_MESSAGE, type_name=".Line", label=kinds.LABEL_REPEATED
    )
    cls = message_factory.GetMessageClass(descriptor_pool.DescriptorPool().Add(file).message_types_by_name["Basket"])
    method = generated.rpc("order", "Place", "place", cls, None)

    class Base(generated.ServiceBase):
        async def place(self, request):
            seen.append("new" if has_note else "old")

    class Actor(generated.ServiceActor):
        KIND, BASE, CONTRACT = "order", Base, generated.contract("order", "Order", method)

    class Client(generated.ServiceClient):
        CONTRACT = Actor.CONTRACT

        def place(self, note):
            return self._call(method, (cls(lines=[{"sku": "milk"}, {"sku": "tea", "note": note}]),), None)

    return Actor.kind(Base), Client


def test_a_new_protobuf_field_moves_the_grain_if_it_is_set():
    seen = []
    (old, _), (new, client) = protobuf_service(False, seen), protobuf_service(True, seen)

    async def scenario(sim):
        await sim.open_database()
        older = await sim.add_member("older")
        await older.process.run(older.cluster.get("1", "order"))
        await sim.sleep(1)
        newer = await sim.add_member("newer")
        await sim.sleep(5)

        async def work():
            for note in ("", "gift"):
                await client(newer.cluster, "1").place(note)

        await newer.process.run(work())

    with quiet():
        Simulation(Stage(kinds=lambda sim: [new if sim.members else old])).run(scenario)

    assert seen == ["old", "new"]
