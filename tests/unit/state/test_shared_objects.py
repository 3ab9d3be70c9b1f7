"""A grain that stays in memory answers like one that is reloaded after every call, whatever objects its methods move.

Random methods assign one state's objects to another, to another position of the same one, or take them from constants.
They repeat that, mutate and raise. Numbers are few, so that an object often replaces an equal one, which needs no
write. A constant is mutated only after the call that has assigned it, because that call has the constant itself.
"""

import asyncio
import copy
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

import msgspec
import pydantic
import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    State,
    StateList,
    StateMap,
    group_commit,
    readonly,
    reentrant,
    transaction,
)
from tests.support.parameters import thorough_after_first

BATCHES, PROGRAMS_PER_BATCH = 60, 6


@dataclass
class Row:
    tags: list[int]


@dataclass(slots=True)
class SlotRow:
    tags: list[int]


@dataclass(frozen=True)
class FrozenRow:
    tags: list[int]


class StructRow(msgspec.Struct):
    tags: list[int]


class UntrackedRow(msgspec.Struct, gc=False):
    tags: list[int]


class ModelRow(pydantic.BaseModel, validate_assignment=True):
    tags: list[int]


ROW_CLASSES = [Row, SlotRow, FrozenRow, StructRow, UntrackedRow, ModelRow]
VALUES = ["draft", "published", "rows", "tags"]
COLLECTIONS = ("entries", "history")
ACTIONS = {"share": 6, "copy": 2, "share new": 1, "swap": 1, "mutate": 4, "insert": 2, "read": 1, "clear": 0.3,
           "save": 0.5, "put": 1, "append": 1, "constant": 2}  # fmt: skip


class Step(NamedTuple):
    action: str
    target: str
    source: str
    choice: int


class Call(NamedTuple):
    steps: list[Step]
    fails: bool


class Slot(NamedTuple):
    """A position in which a list, a dict or a record is stored."""

    sort: str
    owner: object
    key: int | str

    def get(self):
        return self.owner[self.key] if isinstance(self.owner, list | dict) else getattr(self.owner, self.key)

    def set(self, value):
        if isinstance(self.owner, list | dict):
            self.owner[self.key] = value
        elif not isinstance(self.owner, FrozenRow):
            setattr(self.owner, self.key, value)

    def with_inner(self):
        value, inner = self.get(), []
        if self.sort == "document":
            inner = [Slot(name, value, name) for name in ("tags", "rows", "index")]
        elif self.sort in ("rows", "index"):
            inner = [Slot("row", value, key) for key in (value if self.sort == "index" else range(len(value)))]
        elif self.sort == "row":
            inner = [Slot("tags", value, "tags")]
        return [self, *(slot for one in inner for slot in one.with_inner())]


class Method:
    """Performs the steps of one call. It touches only the states that they name."""

    def __init__(self, grain):
        self.grain, self.seen = grain, []
        self.has_read_item = False

    async def slots_of(self, name):
        grain = self.grain
        if name == "entries":
            return Slot("row", [await grain.entries.get(0) or grain.row_class(tags=[])], 0).with_inner()
        if name == "history":
            return Slot("row", grain.history[-1:] or [grain.row_class(tags=[])], 0).with_inner()
        return Slot(name if name in ("rows", "tags") else "document", getattr(grain, name), "value").with_inner()

    async def perform(self, step):
        draw = Random(step.choice)
        if not self.grain.checks_items and (step.target in COLLECTIONS or self.has_read_item):
            return  # this might mutate a copy of an entry or an item, which fails the call only at its end
        if not self.grain.checks_items and step.source in COLLECTIONS:
            self.has_read_item, step = True, step._replace(action="share")
        sources, targets = await self.slots_of(step.source), await self.slots_of(step.target)
        pairs = [(source, target) for source in sources for target in targets if source.sort == target.sort]
        source, target = draw.choice(pairs)
        rows = [slot.get() for slot in sources if slot.sort == "row"]
        match step.action:
            case "share":
                self.assign((target, source.get()))
            case "constant":
                self.assign(
                    (target, draw.choice([one for one in self.grain.constants if one.sort == target.sort]).get())
                )
            case "copy":
                self.assign((target, copy.copy(source.get())))
            case "share new":
                new = copy.deepcopy(source.get())
                self.assign((target, new), (source, new))
            case "swap":
                self.assign((target, source.get()), (source, target.get()))
            case "mutate":
                tags = draw.choice([slot.get() for slot in targets if slot.sort == "tags"] or [[]])
                tags[:] = [] if tags else [1]
            case "insert" if rows and (lists := [slot for slot in targets if slot.sort == "rows"]):
                self.assign((lists[0], [*lists[0].get()[-1:], draw.choice(rows)]))
            case "clear" if step.target in VALUES:
                await getattr(self.grain, step.target).clear()
            case "save" if step.target in VALUES:
                await getattr(self.grain, step.target).save()
            case "put" if rows:
                await self.grain.entries.put(0, draw.choice(rows))
            case "append" if rows:
                await self.grain.history.append(draw.choice(rows))
        self.seen.append(repr([slot.get() for slot in (sources[0], targets[0])]))

    def assign(self, *assignments):
        for slot, value in assignments:
            slot.set(value)


def page_class(row, *, is_transactional):
    def rows_of_default():
        return [row(tags=[])]

    @dataclass
    class Document:
        tags: list[int] = field(default_factory=list)
        rows: list[row] = field(default_factory=rows_of_default)
        index: dict[str, row] = field(default_factory=lambda: {"a": row(tags=[])})
        text: str = field(default="", repr=False)

    class Page(Grain, transactional=is_transactional):
        draft = State(Document, default_factory=Document)
        published = State(Document, default_factory=Document)
        rows = State(list[row], default_factory=rows_of_default)
        tags = State(list[int], default=[])
        entries = StateMap(int, row)
        history = StateList(row, maxlen=2)
        row_class, checks_items = row, is_transactional
        constants = tuple(
            slot for one in (Document(), Document([1])) for slot in Slot("document", [one], 0).with_inner()
        )

        @transaction
        async def create(self, text: str) -> None:
            self.draft.value.text = self.published.value.text = text
            await self.tags.save()

        @transaction
        async def alone(self, call: Call) -> list[str]:
            return await self._run(call)

        @group_commit
        @transaction
        async def grouped(self, call: Call) -> list[str]:
            return await self._run(call)

        @reentrant
        async def saved(self, call: Call) -> list[str]:
            seen = await self._run(call)
            for name in sorted({name for step in call.steps for name in (step.target, step.source)}):
                await getattr(self, name).save()
            return seen

        async def _run(self, call):
            method = Method(self)
            for step in call.steps:
                await method.perform(step)
            if call.fails:
                raise GrainError(str(method.seen))
            return method.seen

        @readonly
        async def view(self) -> str:
            return repr([*(getattr(self, name).value for name in VALUES), await self.entries.get(0), *self.history])

        async def leave(self) -> None:
            self.context.deactivate()

    return Page


def draw_program(draw, others=COLLECTIONS, actions=ACTIONS):
    names = draw.sample(VALUES, 2) + draw.sample([*VALUES, *others], draw.randrange(3))
    calls = []
    for _ in range(8):
        steps = []
        for action in draw.choices(list(actions), list(actions.values()), k=draw.choice([1, 1, 2, 3])):
            target = draw.choice(names)
            is_alone = action == "mutate" and draw.random() < 0.8
            steps.append(Step(action, target, target if is_alone else draw.choice(names), draw.randrange(1000)))
            if action == "constant":
                break
        calls += [Call(steps, fails=draw.random() < 0.2) for _ in range(draw.choice([1, 1, 2]))]
    return calls


async def outcome_of(call):
    try:
        return await call
    except GrainError as error:
        return "changed a list item" if "append-only" in str(error) else str(error)


@pytest.mark.gate
@pytest.mark.parametrize("batch", thorough_after_first(range(BATCHES)))
@pytest.mark.parametrize(("row", "is_transactional"), [*((row, True) for row in ROW_CLASSES), (Row, False)])
async def test_active_grain_answers_like_one_that_is_reloaded(row, is_transactional, batch, seed):
    draw, cls = Random(f"{seed}/{row.__name__}/{batch}"), page_class(row, is_transactional=is_transactional)
    constants = repr([one.get() for one in cls.constants])
    async with Cluster("site", kinds=[cls]) as cluster:
        for number in range(PROGRAMS_PER_BATCH):
            program, text, burst = draw_program(draw), draw.choice(["", "large" * 1000]), draw.choice([3, 6, 20])
            reloaded, active, busy = pages = [cluster.grain(cls, f"{name}{number}") for name in "rab"]
            for page in pages:
                await page.create(text)

            expected, grouped = [], []
            for call in program:
                expected.append(await outcome_of(reloaded.alone(call)))
                await reloaded.leave()
            alone = [await outcome_of(active.alone(call)) for call in program]
            for start in range(0, len(program), burst):
                grouped += await asyncio.gather(*(outcome_of(busy.grouped(call)) for call in program[start:][:burst]))

            note = f"seed {seed}: {program}"
            assert alone == expected, note
            assert grouped == expected, note
            for page in (active, busy):
                shown = await page.view()
                await page.leave()
                assert shown == await page.view() == await reloaded.view(), note
            assert repr([one.get() for one in cls.constants]) == constants, note


@pytest.mark.gate
@pytest.mark.parametrize("batch", thorough_after_first(range(BATCHES)))
@pytest.mark.parametrize("row", [Row, StructRow, ModelRow])
async def test_plain_saves_store_the_same_in_an_active_and_a_reloaded_grain(row, batch, seed):
    draw, cls = Random(f"{seed}/{row.__name__}/{batch}"), page_class(row, is_transactional=False)
    actions = {name: weight for name, weight in ACTIONS.items() if name not in ("put", "append")}
    constants = repr([one.get() for one in cls.constants])
    async with Cluster("site", kinds=[cls]) as cluster:
        for number in range(PROGRAMS_PER_BATCH):
            program = draw_program(draw, others=(), actions=actions)
            reloaded, active = (cluster.grain(cls, f"{name}{number}") for name in "ra")

            for call in program:
                note = f"seed {seed}: {call} of {program}"
                assert await outcome_of(active.saved(call)) == await outcome_of(reloaded.saved(call)), note
                await reloaded.leave()
                assert await active.view() == await reloaded.view(), note
                assert repr([one.get() for one in cls.constants]) == constants, note


@dataclass
class Order:
    items: list[str] = field(default_factory=list)
    status: str = "new"


class Shop(Grain, transactional=False):
    cart = State(Order, default_factory=Order)
    order = State(Order, default_factory=Order)
    history = StateList(Order, maxlen=3)

    @transaction
    async def restore(self) -> None:
        await self.history.append(Order(["tea"]))
        self.order.value = self.history[-1]

    @transaction
    async def add(self, item: str) -> list[Order]:
        self.order.value.items.append(item)
        return [self.order.value, *self.history]

    async def check_out(self, item: str) -> None:
        cart, order = self.cart.value, self.order.value
        async with transaction(self):
            cart.items[:] = [item]
            order.items = cart.items
        order.status = f"paid for {item}"
        cart.items.clear()
        await self.order.save()
        await self.cart.save()

    async def show_and_leave(self) -> tuple[Order, Order]:
        self.context.deactivate()
        return self.cart.value, self.order.value


async def test_only_the_shared_object_is_replaced_so_that_held_values_can_be_saved():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        shop = cluster.grain(Shop, "ada")

        await shop.check_out("tea")

        for _ in range(2):
            assert await shop.show_and_leave() == (Order(), Order(["tea"], "paid for tea"))


async def test_restored_item_stays_unchanged_in_a_plain_class():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        shop = cluster.grain(Shop, "ada")
        await shop.restore()

        assert await shop.add("milk") == [Order(["tea", "milk"]), Order(["tea"])]
