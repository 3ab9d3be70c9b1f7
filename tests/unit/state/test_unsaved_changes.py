"""When a call returns, what it changed in `.value` is stored, or the call fails and the change is undone."""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import wraps

import pytest

from dbgrains import Cluster, Grain, GrainError, State, readonly, reentrant, transaction
from tests.support.waiting import until

BODIES = []
UNSAVED = r"changed Cart\.\w+ of .* but did not save it\. That change is undone"


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


class Cart(Grain, transactional=False):
    items = State(list[str], default=[])
    total = State(int, default=0)

    async def plain(self, number: int) -> None:
        await BODIES[number](self)

    @reentrant
    async def interleaved(self, number: int) -> None:
        await BODIES[number](self)

    @readonly
    async def reader(self, number: int) -> None:
        await BODIES[number](self)

    async def stream(self, number: int) -> AsyncIterator[int]:
        yield 0
        await BODIES[number](self)

    async def on_receive(self, number: int) -> bool:
        await BODIES[number](self)
        return True

    async def add_at_once(self, item: str) -> None:
        self.items.value.append(item)

    @transaction
    async def commit(self, item: str) -> None:
        self.items.value.append(item)

    @readonly
    async def blank(self, does: bool) -> None:
        items = self.items.value
        if does:
            items.clear()

    @readonly
    async def view(self) -> tuple[list[str], int]:
        return self.items.value, self.total.value

    @reentrant
    async def leave(self) -> None:
        self.context.deactivate()


@asynccontextmanager
async def open_cart(cls=Cart):
    async with Cluster("shop", kinds=[cls]) as cluster:
        cart = cluster.grain(cls, "ada")
        await cart.commit("tea")
        yield cluster, cart


@pytest.fixture
async def cart():
    async with open_cart() as (_, cart):
        yield cart


async def stored(cart):
    """The state in memory, which must also be the stored one."""
    seen = await cart.view()
    await cart.leave()
    assert await cart.view() == seen
    return seen


async def call(cart, how, function):
    if how == "stream":
        return [item async for item in cart.stream(body(function))]
    return await getattr(cart, how)(body(function))


async def append(self):
    self.items.value.append("milk")


async def assign_list(self):
    self.items.value = ["milk"]


async def increment(self):
    self.total.value += 1


async def append_after_wait(self):
    items = self.items.value
    await asyncio.sleep(0)
    items.append("milk")


async def append_after_block(self):
    async with transaction(self):
        items = self.items.value
    items.append("milk")


async def append_before_block(self):
    await append(self)
    async with transaction(self):
        len(self.items.value)


async def append_after_save(self):
    await self.items.save(items := ["tea"])
    items.append("milk")


async def append_and_save_another(self):
    await append(self)
    await self.total.save()


async def append_invalid(self):
    self.items.value.append(object())


async def append_in_task(self):
    await asyncio.create_task(append(self))


CHANGES = [
    append, assign_list, increment, append_after_wait, append_after_block, append_before_block, append_after_save,
    append_and_save_another, append_invalid, append_in_task,
]  # fmt: skip


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("how", ["plain", "interleaved", "stream"])
async def test_unsaved_change_fails_its_call_and_is_undone(cart, how, change):
    with pytest.raises(GrainError, match=UNSAVED):
        await call(cart, how, change)

    assert await stored(cart) == (["tea"], 0)


async def test_every_call_is_checked(cart):
    for _ in range(30):
        with pytest.raises(GrainError, match=UNSAVED):
            await cart.add_at_once("milk")
    await cart.commit("jam")

    assert await stored(cart) == (["tea", "jam"], 0)


async def test_message_fails():
    async with open_cart() as (cluster, cart):
        with pytest.raises(GrainError, match=UNSAVED):
            await cluster.request("ada", "cart", body(append))

        assert await stored(cart) == (["tea"], 0)


async def test_failed_call_does_not_store_its_key_as_a_success():
    async def save_one_of_two(self):
        await append(self)
        await self.total.save(1)

    async with open_cart() as (cluster, _):
        number = body(save_one_of_two)
        for _ in range(2):
            with pytest.raises(GrainError, match=UNSAVED):
                await cluster.grain(Cart, "ada", idempotency_key="a").plain(number)


async def test_decorator_above_a_transaction_is_checked():
    def counted(method):
        @wraps(method)
        async def run(self):
            await method(self)
            self.total.value += 1

        return run

    class Counted(Grain, transactional=True):
        total = State(int, default=0)

        @counted
        @transaction
        async def touch(self) -> None: ...

    async with Cluster("shop", kinds=[Counted]) as cluster:
        with pytest.raises(GrainError, match="did not save it"):
            await cluster.grain(Counted, "ada").touch()


@pytest.mark.parametrize("change", [append, increment])
async def test_call_that_raises_keeps_its_error_and_loses_its_change(cart, change):
    async def fail(self):
        await change(self)
        raise GrainError("out of stock")

    with pytest.raises(GrainError, match="out of stock"):
        await cart.plain(body(fail))

    assert await stored(cart) == (["tea"], 0)


async def assign_equal(self):
    self.items.value, self.total.value = ["tea"], 0


async def revert(self):
    await append(self)
    await asyncio.sleep(0)
    self.items.value.pop()


async def survive_a_failed_block(self):
    with suppress(GrainError):
        async with transaction(self):
            await append(self)
            raise GrainError("no")


async def survive_a_failed_save(self):
    await append_invalid(self)
    with suppress(TypeError):
        await self.items.save()


@pytest.mark.parametrize("action", [assign_equal, revert, survive_a_failed_block, survive_a_failed_save])
async def test_call_that_leaves_no_change_succeeds(cart, action):
    await cart.plain(body(action))

    assert await stored(cart) == (["tea"], 0)


@dataclass
class User:
    name: str = field(default="Ada", compare=False)
    rate: float = 1.0
    groups: set[int] = field(default_factory=lambda: {1, 9, 17, 25})


class Profile(Cart):
    user = State(User, default_factory=User)


async def test_change_that_equality_ignores_is_found():
    async def rename(self):
        self.user.value.name = "Eve"

    async def check(self):
        assert self.user.value.name == "Ada"

    async with open_cart(Profile) as (_, cart):
        with pytest.raises(GrainError, match="did not save it"):
            await cart.plain(body(rename))
        await cart.reader(body(rename))
        await cart.plain(body(check))


async def test_equal_number_and_reordered_set_are_no_change():
    async def touch(self):
        user = self.user.value
        user.rate, user.groups = 1, {*reversed(list(user.groups))}

    async with open_cart(Profile) as (_, cart):
        await cart.plain(body(touch))


@pytest.mark.parametrize("method", ["plain", "reader"])
async def test_a_reordered_dict_is_a_change(method):
    class Queue(Cart):
        lines = State(list[dict[str, set[int]]], default=[{"ada": {1}, "ben": {2}}])

        async def names(self) -> list[str]:
            return list(self.lines.value[0])

    async def send_to_back(self):
        self.lines.value[0]["ada"] = self.lines.value[0].pop("ada")

    async with open_cart(Queue) as (_, queue):
        with pytest.raises(GrainError, match="did not save it") if method == "plain" else nullcontext():
            await getattr(queue, method)(body(send_to_back))

        assert await queue.names() == ["ada", "ben"]


@pytest.mark.parametrize("size", [1, 5_000])
async def test_save_later_takes_the_changes_until_its_write(cart, size):
    async def request_first(self):
        self.items.save_later(within=60)
        self.items.value.append("x" * size)

    for _ in range(2):
        await cart.interleaved(body(request_first))
    await cart.add_at_once("milk")

    assert await stored(cart) == (["tea", "x" * size, "x" * size, "milk"], 0)


# --- hooks, timers and tasks ------------------------------------------------------------------------------


async def test_on_started_fails():
    class Eager(Cart):
        async def on_started(self) -> None:
            await append(self)

    async with Cluster("shop", kinds=[Eager]) as cluster:
        with pytest.raises(Exception, match=r"on_started changed Cart\.items"):
            await cluster.grain(Eager, "ada", timeout=2).view()


async def test_tick_and_on_stopping_are_undone_and_logged_as_errors(caplog):
    class Ticking(Cart):
        async def tick(self) -> None:
            await append(self)

        async def on_stopping(self) -> None:
            await increment(self)

    async def set_timer(self):
        self.timers.set("tick", self.tick, after=0)

    def errors():
        fields = (one.dbgrains for one in caplog.records if one.levelno >= logging.ERROR)
        return [(one.get("method"), one.get("state")) for one in fields]

    async with open_cart(Ticking) as (_, cart):
        await cart.plain(body(set_timer))
        await until(lambda: ("tick", "Cart.items") in errors())

        assert await stored(cart) == (["tea"], 0)
    assert ("on_stopping", "Cart.total") in errors()


@pytest.mark.parametrize("starts_early", [False, True])
async def test_task_may_save_after_other_calls(cart, starts_early):
    changed, may_save, tasks = asyncio.Event(), asyncio.Event(), []

    async def work(self):
        await append(self)
        changed.set()
        await may_save.wait()
        await self.items.save()

    async def start(self):
        len(self.items.value)
        tasks.append(asyncio.create_task(work(self)))
        if starts_early:
            await changed.wait()

    await cart.plain(body(start))
    await changed.wait()
    await cart.plain(body(revert))
    with pytest.raises(GrainError, match=UNSAVED):
        await cart.add_at_once("jam")
    may_save.set()
    await tasks[0]

    assert await stored(cart) == (["tea", "milk"], 0)


async def test_unsaved_change_of_a_task_is_reported_at_deactivation(caplog):
    tasks = []

    async def start(self):
        tasks.append(asyncio.create_task(append(self)))

    async with open_cart() as (_, cart):
        await cart.plain(body(start))
        await tasks[0]

    assert "grain deactivated with unsaved state" in caplog.text


# --- concurrent calls -------------------------------------------------------------------------------------


class Gate:
    """Pauses a call in the middle of its body."""

    def __init__(self):
        self.reached, self.opened = asyncio.Event(), asyncio.Event()

    async def wait(self):
        self.reached.set()
        await self.opened.wait()

    async def start(self, call):
        self.call = asyncio.ensure_future(call)
        await self.reached.wait()

    async def finish(self):
        self.opened.set()
        return await self.call


@pytest.mark.parametrize("change", [append, assign_list, append_after_wait])
@pytest.mark.parametrize("writer", ["plain", "interleaved"])
@pytest.mark.parametrize("poll", ["interleaved", "stream"])
@pytest.mark.parametrize("holds_list", [False, True])
async def test_long_poll_neither_hides_a_change_nor_fails_for_it(cart, holds_list, poll, writer, change):
    gate = Gate()

    async def wait(self):
        _seen = self.items.value if holds_list else len(self.items.value)
        await gate.wait()
        len(self.items.value)

    await gate.start(call(cart, poll, wait))
    with pytest.raises(GrainError, match=UNSAVED):
        await call(cart, writer, change)
    await gate.finish()

    assert await stored(cart) == (["tea"], 0)


@pytest.mark.parametrize("reader_ends_first", [False, True])
@pytest.mark.parametrize("reader_starts_first", [False, True])
@pytest.mark.parametrize(
    ("writer", "reader"), [("plain", "interleaved"), ("interleaved", "plain"), ("interleaved",) * 2]
)
async def test_change_that_is_about_to_be_saved_stays(cart, writer, reader, reader_starts_first, reader_ends_first):
    writing, reading = Gate(), Gate()

    async def write(self):
        await append(self)
        await writing.wait()
        await self.items.save()

    async def read(self):
        len(self.items.value)
        await reading.wait()

    calls = [(writing, writer, write), (reading, reader, read)]
    for gate, how, function in reversed(calls) if reader_starts_first else calls:
        await gate.start(call(cart, how, function))
    for gate, _, _ in reversed(calls) if reader_ends_first else calls:
        await gate.finish()

    assert await stored(cart) == (["tea", "milk"], 0)


@pytest.mark.parametrize("reader_fails", [False, True])
@pytest.mark.parametrize("writer", ["interleaved", "stream"])
async def test_change_through_a_held_object_is_not_blamed_on_a_call_that_ends_before_its_save(
    cart, writer, reader_fails
):
    holding, writing, reading = Gate(), Gate(), Gate()

    async def write(self):
        items = self.items.value
        await holding.wait()
        items.append("milk")
        await writing.wait()
        await self.total.save(1)
        await self.items.save()

    async def read(self):
        len(self.items.value)
        await reading.wait()
        writing.opened.set()
        if reader_fails:
            raise GrainError("sold out")

    await holding.start(call(cart, writer, write))
    await reading.start(cart.plain(body(read)))
    holding.opened.set()
    await writing.reached.wait()
    with pytest.raises(GrainError, match="sold out") if reader_fails else nullcontext():
        await reading.finish()
    await holding.call

    assert await stored(cart) == (["tea", "milk"], 1)


@pytest.mark.parametrize("saves", [True, False])
async def test_only_the_unsaved_one_of_two_changes_is_undone(cart, saves):
    gate = Gate()

    async def write(self):
        await append(self)
        await gate.wait()
        if saves:
            await self.items.save()

    await gate.start(cart.interleaved(body(write)))
    with pytest.raises(GrainError, match=UNSAVED):
        await cart.add_at_once("jam")
    with suppress(GrainError):
        await gate.finish()

    assert await stored(cart) == (["tea", "milk"] if saves else ["tea"], 0)


async def test_two_overlapping_unsaved_changes_are_both_undone(cart):
    gates = Gate(), Gate()
    for gate in gates:

        async def write(self, gate=gate):
            await append(self)
            await gate.wait()

        await gate.start(cart.interleaved(body(write)))
    for gate in gates:
        with pytest.raises(GrainError, match="did not save it"):
            await gate.finish()

    assert await stored(cart) == (["tea"], 0)


async def test_change_that_a_commit_overwrites_fails_its_call(cart):
    committing, writing = Gate(), Gate()

    async def commit(self):
        async with transaction(self):
            self.items.value.append("jam")
            await committing.wait()

    async def write(self):
        await append(self)
        await writing.wait()

    await committing.start(cart.interleaved(body(commit)))
    await writing.start(cart.interleaved(body(write)))
    await committing.finish()
    with pytest.raises(GrainError, match=UNSAVED):
        await writing.finish()

    assert await stored(cart) == (["tea", "jam"], 0)


# --- objects that the grain keeps -------------------------------------------------------------------------


class Keeping(Cart):
    async def on_started(self) -> None:
        self.kept = self.items.value


async def test_change_through_a_kept_object_may_be_saved_by_a_later_call():
    async def change(self):
        self.kept.append("milk")

    async with open_cart(Keeping) as (_, cart):
        await cart.plain(body(change))
        await cart.view()
        await cart.plain(body(revert))
        await cart.plain(body(lambda self: self.items.save()))

        assert await stored(cart) == (["tea", "milk"], 0)


async def wait_and_append(self):
    len(self.items.value)
    await asyncio.sleep(0)
    await append(self)


@pytest.mark.parametrize("change", [append, wait_and_append])
async def test_undoing_does_not_cut_off_a_kept_object(change):
    async def add(self):
        self.kept.append("jam")
        await self.items.save()

    async with open_cart(Keeping) as (_, cart):
        with pytest.raises(GrainError, match="did not save it"):
            await cart.plain(body(change))
        await cart.plain(body(add))

        assert await stored(cart) == (["tea", "jam"], 0)


# --- readers ----------------------------------------------------------------------------------------------


@pytest.mark.parametrize("change", [increment, assign_list])
async def test_reader_cannot_assign(cart, change):
    with pytest.raises(GrainError, match=r"Cannot assign to Cart\.\w+ .* in a @readonly method"):
        await cart.reader(body(change))

    assert await stored(cart) == (["tea"], 0)


async def save_list(self):
    await self.items.save()


async def save_list_later(self):
    self.items.save_later(within=60)


@pytest.mark.parametrize("earlier_reads", [0, 30])
@pytest.mark.parametrize("is_pending", [False, True])
@pytest.mark.parametrize("write", ["commit", save_list, save_list_later, None])
async def test_mutation_by_a_reader_is_never_stored(cart, caplog, write, is_pending, earlier_reads):
    if is_pending:
        await cart.plain(body(save_list_later))
    for _ in range(earlier_reads):
        await cart.blank(does=False)

    await cart.blank(does=True)
    if write is not None:
        await (cart.commit("jam") if write == "commit" else cart.plain(body(write)))
    await cart.leave()

    assert await cart.view() == (["tea", "jam"] if write == "commit" else ["tea"], 0)
    assert "a @readonly method mutated a value" in caplog.text


async def test_reader_that_has_mutated_is_undone_before_the_next_read(cart):
    async def grow(self):
        self.items.value.append("x" * 5_000)
        await save_list_later(self)

    for _ in range(2):
        await cart.plain(body(grow))
    for _ in range(30):
        await cart.blank(does=True)
        assert len((await cart.view())[0]) == 3


class Lending(Cart):
    @readonly
    async def lend(self, number: int) -> None:
        BODIES[number](self, self.items.value)


@pytest.mark.parametrize("holder", ["attribute", "task"])
async def test_change_through_an_object_that_a_reader_has_given_away_is_saved(holder):
    gate, tasks = Gate(), []

    async def add(self, items):
        await gate.wait()
        items.append("milk")
        await self.items.save()

    def lend(self, items):
        if holder == "task":
            tasks.append(asyncio.create_task(add(self, items)))
        else:
            self.kept = items

    async with open_cart(Lending) as (_, cart):
        for number in [body(lambda *_: None)] * 30 + [body(lend)]:
            await cart.lend(number)
        gate.opened.set()
        await (tasks[0] if tasks else cart.plain(body(lambda self: add(self, self.kept))))

        assert await stored(cart) == (["tea", "milk"], 0)


async def test_reader_does_not_fail_a_long_poll(cart):
    gate = Gate()

    async def wait(self):
        _items = self.items.value
        await gate.wait()

    await gate.start(cart.interleaved(body(wait)))
    await cart.blank(does=True)
    await cart.commit("jam")
    await gate.finish()

    assert await stored(cart) == (["tea", "jam"], 0)
