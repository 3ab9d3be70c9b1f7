"""An idle grain holds no object that only its past calls needed.

A grain with one `State` is seven objects: its cell, actor, grain object and session, the session's tuple of values, and
two for the value. Codecs and defaults belong to the declaration. Everything else exists only while it has content, and
has one owner that drops it:

    write lock                           by its last holder
    interleaved turns (`RunningTurns`)   when the last one ends
    idempotency cache                    by a timer, once it is empty
    records of jobs                      when the last one is pruned
    filter of stored keys                by the sweep that deletes the last key

The guard against lost replies, and the records of topic messages, stay until deactivation.
"""

import asyncio
import gc
from contextlib import suppress
from dataclasses import replace
from types import FunctionType, ModuleType

import pytest

from dbgrains import Grain, GrainError, Reminders, State, StateMap, Topics, readonly, reentrant, transaction
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.state.session import session_of
from tests.support.simulation import on_memory_database, run_on_member, topic_stage

BASE = ["DbgrainsStateField", "Meter", "SaveHistory", "StateSession", "TypedCell", "ValueInMemory", "WaitingGrainActor"]


class Meter(Grain, transactional=False):
    reading = State(int, default=0)

    @transaction
    async def add(self) -> int:
        self.reading.value += 1
        return self.reading.value

    async def save(self) -> None:
        await self.reading.save(5)

    @transaction
    async def reject(self) -> None:
        self.reading.value = -1
        raise GrainError("negative")

    @transaction
    async def send_job(self, receiver: str) -> None:
        await self.outbox.call(self.context.grain(Meter, receiver).add)

    async def call_other(self) -> None:
        await self.context.grain(Meter, "other", idempotency_key=self.context.idempotency_key).add()

    @readonly
    async def read_slowly(self) -> None:
        await asyncio.sleep(0.1)

    @reentrant
    async def add_concurrently(self) -> None:
        await asyncio.gather(self.add(), self.add())

    @transaction
    async def on_receive(self, message: str) -> None:
        self.reading.value += 1

    async def has_dict(self) -> bool:
        return any(type(part) is dict for part in gc.get_referents(self))


class Hall(Grain, transactional=False):
    seats = StateMap(str, str)

    @transaction
    async def add(self) -> None:
        await self.seats.put("1A", await self.seats.get("1A", "ada"))


def objects_of(cell):
    """The objects that an activation refers to, directly or not, by id. Its member and its classes end the search."""
    member = (cell.system, cell.hosted, cell.fence, session_of(grain_in(cell)).store, REMINDERS.for_system(cell.system))
    found, unvisited = {id(part): part for part in member}, [cell, cell.hosted.idempotency_caches.get(cell.identity)]
    while unvisited:
        one = unvisited.pop()
        if id(one) not in found and not isinstance(one, type | FunctionType | ModuleType):
            found[id(one)] = one
            unvisited += gc.get_referents(one)
    return found


def own_classes(use, *, kind="meter", idle_s=20.0):
    """Use two grains, and name the classes of the objects that the first does not share with the second."""

    async def work(cluster):
        for identity in ("a", "b"):
            await use(cluster, identity)
        await asyncio.sleep(idle_s)
        activator = cluster._running_node("test").activator
        first, second = (objects_of(activator.find(kind, identity)) for identity in ("a", "b"))
        own = (type(first[key]) for key in first.keys() - second.keys())
        return sorted(cls.__qualname__ for cls in own if cls.__module__ != "builtins")

    return run_on_member(
        work, replace(topic_stage(Meter.kind(keep_keys=60), Hall), extensions=lambda _: [Topics(), Reminders()])
    )


@pytest.mark.parametrize("method", ["add", "save", "reject", "call_other", "read_slowly", "add_concurrently"])
def test_call_leaves_nothing(method):
    async def use(cluster, identity):
        with suppress(GrainError):
            await getattr(cluster.grain(Meter, identity), method)()

    assert own_classes(use) == BASE


@pytest.mark.gate
def test_job_leaves_nothing():
    assert own_classes(lambda cluster, identity: cluster.grain(Meter, identity).send_job("receiver")) == BASE
    assert (
        own_classes(lambda cluster, identity: cluster.grain(Meter, f"sender of {identity}").send_job(identity)) == BASE
    )


@pytest.mark.gate
@pytest.mark.parametrize("method", ["add", "save", "call_other"])
def test_expired_key_leaves_nothing(method):
    def use(cluster, identity):
        return getattr(cluster.grain(Meter, identity, idempotency_key="first"), method)()

    assert own_classes(use, idle_s=100) == BASE


def test_stored_key_leaves_only_its_filter():
    own = own_classes(lambda cluster, identity: cluster.grain(Meter, identity, idempotency_key="first").add())

    assert own == sorted([*BASE, "StoredKeys", "KeyFilter"])


def test_map_shares_its_codecs():
    own = own_classes(lambda cluster, identity: cluster.grain(Hall, identity).add(), kind="hall")

    assert own == ["Hall", "SavedMap", "StateSession", "TypedCell", "WaitingGrainActor"]


def test_message_leaves_only_its_record():
    async def use(cluster, identity):
        await cluster.subscribe(identity, cluster.grain(Meter, identity), guarantee="at_most_once")
        await cluster.publisher().publish(identity, "hello")

    record = ["HandledMessages", "HandledRanges", "CallNumbers", "_CallsOfDelivery"]
    assert own_classes(use) == sorted([*BASE, *record, "PID"])


def test_grains_that_load_together_have_no_dict():
    class Fresh(Meter):
        pass

    async def scenario(cluster, _):
        grains = [cluster.grain(Fresh, str(number)) for number in range(80)]  # a class learns from 30 objects
        assert not any(await asyncio.gather(*(grain.has_dict() for grain in grains)))

    on_memory_database(scenario, Fresh)
