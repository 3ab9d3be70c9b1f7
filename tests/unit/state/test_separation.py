"""From the next call on, a stored value shares no object, unless the grain holds a part of it."""

import asyncio
from dataclasses import dataclass, field
from typing import Annotated

import pydantic
import pytest
from google.protobuf.struct_pb2 import Struct
from pydantic_core import core_schema

from dbgrains import Cluster, Grain, GrainError, State, readonly, reentrant, transaction
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.testing import EmbeddedRedis

BODIES = []


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


@dataclass
class Plan:
    seats: int = 0


@dataclass
class Data:
    plans: list[Plan] = field(default_factory=lambda: [Plan()])


class ModelPlan(pydantic.BaseModel):
    seats: int = 0


class Model(pydantic.BaseModel):
    name: Annotated[str, pydantic.AfterValidator(str.strip)] = ""
    plans: list[ModelPlan] = []


@dataclass
class Scaled:
    cents: int = 0

    def __post_init__(self):
        self.cents *= 100


class Text:
    """A class that only its own serializer knows."""

    def __init__(self, lines=()):
        self.lines = list(lines)

    @classmethod
    def __get_pydantic_core_schema__(cls, source, handler):
        return core_schema.no_info_plain_validator_function(
            lambda given: given if isinstance(given, cls) else cls(given),
            serialization=core_schema.plain_serializer_function_ser_schema(lambda text: text.lines),
        )


class Account(Grain, transactional=False):
    data = State(Data, default_factory=Data)
    model = State(Model, default_factory=Model)
    scaled = State(Scaled, default_factory=Scaled)
    text = State(Text, default_factory=Text)
    message = State(Struct, default_factory=Struct)

    async def on_started(self) -> None:
        self.plan_count = len(self.data.value.plans)

    async def save(self, number: int) -> None:
        BODIES[number](self)
        await self.data.save()

    async def save_later(self, number: int) -> None:
        BODIES[number](self)
        self.data.save_later(within=60)

    @transaction
    async def commit(self, number: int) -> None:
        BODIES[number](self)

    @reentrant
    async def block(self, number: int) -> None:
        async with transaction(self):
            BODIES[number](self)

    @reentrant
    async def run(self, number: int) -> None:
        await BODIES[number](self)

    @transaction
    async def add_plan(self, plan: ModelPlan) -> list[ModelPlan]:
        self.model.value.plans.append(plan)
        return self.model.value.plans

    @readonly
    async def seats_then_leave(self) -> list[int]:
        self.context.deactivate()
        return [plan.seats for plan in self.data.value.plans]


WRITES = ["save", "save_later", "commit", "block"]


@pytest.fixture
async def cluster():
    async with Cluster("shop", kinds=[Account]) as cluster:
        yield cluster


@pytest.fixture
def ada(cluster):
    return cluster.grain(Account, "ada")


def buy(self):
    self.data.value.plans[-1].seats += 49


async def seats_of(account):
    in_memory = await account.seats_then_leave()
    assert await account.seats_then_leave() == in_memory
    return in_memory


@pytest.mark.parametrize("seats", [0, 1], ids=["equal", "different"])
@pytest.mark.parametrize("write", WRITES)
async def test_constant_is_not_shared_by_two_grains(cluster, ada, write, seats):
    standard, bob = Plan(seats), cluster.grain(Account, "bob")

    def choose(self):
        self.data.value.plans[0] = standard

    for account in (ada, bob):
        await getattr(account, write)(body(choose))
    await getattr(ada, write)(body(buy))

    assert (await seats_of(ada), await seats_of(bob), standard) == ([seats + 49], [seats], Plan(seats))


@pytest.mark.parametrize("write", WRITES)
async def test_repeated_object_is_separated(ada, write):
    await getattr(ada, write)(body(lambda self: self.data.value.plans.extend(self.data.value.plans)))
    await getattr(ada, write)(body(buy))

    assert await seats_of(ada) == [0, 49]


@pytest.mark.parametrize("holds_value", [False, True])
async def test_long_poll_delays_separation_only_while_it_holds_a_part(ada, holds_value):
    standard, polling, may_end = Plan(1), asyncio.Event(), asyncio.Event()

    async def poll(self):
        _seen = self.data.value if holds_value else len(self.data.value.plans)
        polling.set()
        await may_end.wait()

    waiting = asyncio.ensure_future(ada.run(body(poll)))
    await polling.wait()
    await ada.commit(body(lambda self: self.data.value.plans.append(standard)))
    if holds_value:
        may_end.set()
        await waiting
    await ada.commit(body(buy))
    may_end.set()
    await waiting

    assert standard == Plan(1)


@pytest.mark.parametrize("assigns", [False, True])
async def test_rejected_call_does_not_end_the_separation(ada, assigns):
    standard = Plan(1)

    async def reject(self):
        _data = self.data.value
        if assigns:
            HELD.append(_data.plans)  # as the garbage of a traceback does
            self.data.value = Data([])
        raise GrainError("no")

    with pytest.raises(GrainError) as _held_traceback:
        await ada.run(body(reject))
    await ada.save(body(lambda self: self.data.value.plans.append(standard)))
    await ada.save(body(buy))

    assert standard == Plan(1)


@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("holder", ["task", "earlier task", "callback", "timer"])
async def test_part_that_was_handed_to_later_work_stays_in_the_value(ada, write, holder):
    may_run, is_saved = asyncio.get_running_loop().create_future(), asyncio.Event()

    async def finish(self, plan):
        await may_run
        plan.seats = 7
        await self.data.save()
        is_saved.set()

    def start(self):
        plan = Plan()

        def start_task():
            TASKS.append(asyncio.create_task(finish(self, plan)))

        if holder == "earlier task":
            start_task()
        self.data.value.plans.append(plan)
        if holder == "task":
            start_task()
        elif holder == "timer":
            asyncio.get_running_loop().call_later(0.05, start_task)
        elif holder == "callback":
            self.context.reenter_after(may_run, lambda _: finish(self, plan))

    await getattr(ada, write)(body(start))
    await ada.commit(body(lambda self: self.data.value.plans.insert(0, Plan(3))))
    may_run.set_result(None)
    await is_saved.wait()

    assert await seats_of(ada) == [3, 0, 7]


TASKS, HELD = [], []


class Worker:
    """Adds a plan, and leaves it to a task that no attribute of the grain refers to."""

    def __init__(self, seats):
        self.seats, self.may_run = seats, asyncio.Event()

    def start(self, grain):
        grain.data.value.plans.append(plan := Plan())
        self.task = asyncio.create_task(self.run(grain, plan))

    async def run(self, grain, plan):
        await self.may_run.wait()
        if self.seats:
            plan.seats = self.seats
            await grain.data.save()

    async def finish(self):
        self.may_run.set()
        await self.task


@pytest.mark.parametrize("write", WRITES)
async def test_part_of_a_task_stays_when_an_earlier_task_ends(ada, write):
    idle, busy = Worker(0), Worker(7)
    for worker in (idle, busy):
        await getattr(ada, write)(body(worker.start))
    await idle.finish()
    await ada.commit(body(lambda self: self.data.value.plans.insert(0, Plan(3))))
    await busy.finish()

    assert await seats_of(ada) == [3, 0, 0, 7]


async def test_part_of_a_task_stays_when_a_long_poll_ends(ada):
    worker, polling, may_end = Worker(7), asyncio.Event(), asyncio.Event()

    async def poll(self):
        _seen = self.data.value
        polling.set()
        await may_end.wait()

    waiting = asyncio.ensure_future(ada.run(body(poll)))
    await polling.wait()
    await ada.save(body(worker.start))
    may_end.set()
    await waiting
    await worker.finish()

    assert await seats_of(ada) == [0, 7]


async def test_part_of_a_task_stays_when_an_assignment_is_undone(ada):
    async def reject(self):
        self.data.value = Data([])
        raise GrainError("no")

    worker = Worker(7)
    await ada.save(body(worker.start))
    with pytest.raises(GrainError):
        await ada.run(body(reject))
    await ada.commit(body(lambda self: self.data.value.plans.insert(0, Plan(3))))
    await worker.finish()

    assert await seats_of(ada) == [3, 0, 7]


async def filter_in_transaction(self, start):
    async with transaction(self):
        self.data.value = Data(self.data.value.plans[start:])


async def filter_and_save(self, start):
    await self.data.save(Data(self.data.value.plans[start:]))


@pytest.mark.parametrize("start", [0, 1], ids=["equal", "different"])
@pytest.mark.parametrize("replace", [filter_in_transaction, filter_and_save])
async def test_part_of_a_task_stays_in_a_value_that_is_built_from_the_old_one(ada, replace, start):
    worker = Worker(7)
    await ada.save(body(worker.start))
    await ada.run(body(lambda self: replace(self, start)))
    await worker.finish()

    assert await seats_of(ada) == [0, 7][start:]


async def test_part_of_a_call_stays_in_a_value_that_is_built_from_the_old_one(ada):
    worker, is_holding = Worker(7), asyncio.Event()

    async def work(self):
        self.data.value.plans.append(plan := Plan())
        await self.data.save()
        is_holding.set()
        await worker.run(self, plan)

    worker.task = asyncio.ensure_future(ada.run(body(work)))
    await is_holding.wait()
    await ada.run(body(lambda self: filter_and_save(self, 1)))
    await worker.finish()

    assert await seats_of(ada) == [7]


async def test_write_on_redis_does_not_search_the_tasks_of_the_process(monkeypatch):
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Account], redis=redis.url) as cluster,
    ):
        ada, searches, all_tasks = cluster.grain(Account, "ada"), [], asyncio.all_tasks
        await ada.commit(body(buy))
        with monkeypatch.context() as patch:
            patch.setattr(asyncio, "all_tasks", lambda *loop: searches.append(1) or all_tasks(*loop))
            for number in range(5):
                await ada.commit(body(lambda self, number=number: self.message.value.update({"a": number})))

    assert searches == []


async def test_part_that_a_reading_call_has_given_away_stays_in_the_value(ada):
    registry = []

    async def register(self):
        registry.append(self.data.value.plans)

    await ada.run(body(register))
    for seats in (1, 2):
        await ada.save(body(lambda _, seats=seats: registry[0].append(Plan(seats))))

    assert await seats_of(ada) == [0, 1, 2]


async def test_kept_submessage_stays_in_its_value(ada):
    seen = []

    def keep(self):
        self.inner = self.message.value.fields["a"]
        self.inner.number_value = 1

    def change(self):
        self.inner.number_value += 1
        seen.append(self.message.value["a"])

    for action in (keep, change, change):
        await ada.commit(body(action))

    assert seen == [2, 3]


@pytest.mark.parametrize("keeps_root", [True, False])
async def test_kept_object_of_a_custom_class_stays_in_its_value(ada, keeps_root):
    seen = []

    def keep(self):
        self.text.value.lines.append(1)
        self.kept = self.text.value if keeps_root else self.text.value.lines

    def change(self):
        (self.kept.lines if keeps_root else self.kept).append(2)
        seen.append(list(self.text.value.lines))

    for action in (keep, change, change):
        await ada.commit(body(action))

    assert seen == [[1, 2], [1, 2, 2]]


async def test_value_is_what_it_would_load_as_unless_each_load_changes_it(ada):
    seen = []

    def change(self):
        self.model.value.name, self.scaled.value.cents = " Ada ", 5

    await ada.commit(body(change))
    await ada.commit(body(lambda self: seen.extend([self.model.value.name, self.scaled.value.cents])))

    assert seen == ["Ada", 5]


async def test_model_that_shares_nothing_is_not_decoded_again(cluster, ada, monkeypatch):
    await ada.add_plan(ModelPlan())
    decoded = []
    decode = VersionedCodec.decode
    monkeypatch.setattr(VersionedCodec, "decode", lambda *args, **kwargs: decoded.append(1) or decode(*args, **kwargs))

    for number in range(30):
        await cluster.grain(Account, "ada", idempotency_key=str(number) if number % 2 else None).add_plan(ModelPlan())

    assert decoded == []
