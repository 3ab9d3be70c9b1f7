"""The rules of `transaction`, in virtual time. `tests/conformance/state/test_transaction.py` covers each store."""

import asyncio
import functools
import gc
import inspect
import itertools
import weakref
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import (
    Grain,
    GrainError,
    Outcome,
    State,
    StateError,
    StateList,
    StateMap,
    StorageUnavailableError,
    oneway,
    reentrant,
    transaction,
)
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.testing.virtual_clock import VirtualClock
from tests.support.topics import subscribe_as_stored

BODIES = []
KEYS = itertools.count(1)


@dataclass
class Book:
    balance: int = 100
    lines: list[str] = field(default_factory=list)


class Wallet(Grain, listed=True, transactional=False):
    """Runs a test's function as its method."""

    count = State(int, default=0)
    book = State(Book, default=Book())
    previous = State(Book, default=Book())
    shelf = State(list[Book], default=[Book(1), Book(2)])
    api_key = State(int, default_factory=lambda: next(KEYS))
    holds = StateMap(str, int)
    journal = StateList(str, maxlen=5)

    async def exclusive(self, body: int) -> None:
        await BODIES[body](self)

    @reentrant
    async def concurrent(self, body: int) -> None:
        await BODIES[body](self)

    @transaction
    async def decorated(self, body: int) -> None:
        await BODIES[body](self)

    @reentrant
    @transaction
    async def add(self, amount: int) -> None:
        self.count.value += amount

    @oneway
    @reentrant
    @transaction
    async def add_later(self, amount: int) -> None:
        self.count.value += amount

    @transaction
    async def on_receive(self, body: int) -> None:
        await BODIES[body](self)

    async def stream(self, is_inside: bool) -> AsyncIterator[int]:
        async with transaction(self):
            self.count.value += 1
            if is_inside:
                yield self.count.value
        yield self.count.value

    @reentrant
    async def view(self) -> tuple[int, int]:
        return self.count.value, self.book.value.balance

    async def view_exclusively(self) -> tuple[int, int]:
        return self.count.value, self.book.value.balance

    async def details(self) -> tuple[Book, Book, int]:
        return self.book.value, self.previous.value, self.api_key.value

    async def deactivate(self) -> None:
        self.context.deactivate()


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


class Bank:
    """One member with one wallet, on a database whose writes can be counted, delayed and lost."""

    def __init__(self, cluster, database):
        self.cluster, self.database = cluster, database
        self.wallet = cluster.grain(Wallet, "ada", timeout=120)

    async def run(self, function):
        await self.wallet.exclusive(body(function))

    def start(self, function):
        return asyncio.ensure_future(self.wallet.concurrent(body(function)))

    async def stored(self):
        """What a new activation loads, which must also be what this one shows."""
        shown = await self.wallet.view_exclusively()
        await self.wallet.deactivate()
        assert await self.wallet.view_exclusively() == shown
        return shown

    async def has_record(self):
        return bool([one async for one in self.cluster.find(Wallet)])

    def on_next_write(self, action, *, is_applied):
        pending = [action]

        async def hook(verb):
            if verb == "write" and pending:
                await pending.pop()()

        setattr(self.database, "on_reply" if is_applied else "on_request", hook)


async def lose():
    raise StorageUnavailableError("lost")


def in_virtual_time(test):
    """Run an async test whose first parameter is a `Bank`."""

    @functools.wraps(test)
    def run(**parameters):
        async def scenario():
            site = MemorySite(MemoryDatabase(VirtualClock().wall))
            async with cluster_of(1, kinds=[Wallet], site=site, topics=True) as cluster:
                await test(Bank(cluster.members[0], site.database), **parameters)

        virtual_clock.run(scenario())

    run.__signature__ = inspect.Signature(list(inspect.signature(test).parameters.values())[1:])
    return run


def warnings_in(logs):
    return [(line["event"], line.get("state")) for line in logs if "advice" in line or "if_deliberate" in line]


# --- commit and rollback ----------------------------------------------------------------------------------


@in_virtual_time
async def test_transaction_is_freed_without_gc(bank):
    blocks = []

    async def add(self):
        async with transaction(self) as block:
            self.count.value += 1
            blocks.append(weakref.ref(block))

    gc.disable()
    try:
        await bank.run(add)
        await bank.run(add)  # a worker refers to its latest call
        assert blocks[0]() is None
    finally:
        gc.enable()


@in_virtual_time
async def test_no_change_means_no_write(bank):
    async def read(self):
        async with transaction(self):
            self.book.value.balance += 1
            self.book.value.balance -= 1
            assert (await self.holds.count(), len(self.journal)) == (0, 0)
            assert self.count.value in (0, 1)

    await bank.run(read)
    assert not await bank.has_record()
    await bank.wallet.add(1)
    bank.on_next_write(lose, is_applied=False)

    await bank.run(read)
    await bank.wallet.add(0)

    with pytest.raises(GrainError, match="lost"):
        await bank.wallet.add(1)


@in_virtual_time
async def test_assigning_default_stores_it(bank):
    await bank.wallet.add(0)

    assert await bank.has_record()


@pytest.mark.parametrize("failure", ["exception", "timeout", "invalid value"])
@in_virtual_time
async def test_failure_rolls_back_immediately(bank, failure):
    async def fail(self):
        with pytest.raises((ValueError, TimeoutError, TypeError)):
            async with asyncio.timeout(1), transaction(self):
                self.book.value.balance -= 30
                self.count.value = "many" if failure == "invalid value" else 1
                if failure == "exception":
                    raise ValueError("no")
                await asyncio.sleep(2 if failure == "timeout" else 0)
        assert (self.count.value, self.book.value.balance) == (0, 100)

    await bank.run(fail)

    assert await bank.stored() == (0, 100)


@in_virtual_time
async def test_rollback_keeps_earlier_mutations(bank):
    async def count_attempt(self):
        self.count.value += 1
        self.book.value.balance = 7
        with suppress(ValueError):
            async with transaction(self):
                self.book.value.balance -= 30
                raise ValueError("no")
        await self.count.save()
        await self.book.save(self.book.value)

    await bank.run(count_attempt)

    assert await bank.stored() == (1, 7)


@in_virtual_time
async def test_earlier_reference_is_committed(bank):
    async def debit_twice(self):
        book = self.book.value
        for _ in range(2):
            async with transaction(self):
                book.balance -= 30
        book.balance -= 1
        await self.book.save()

    await bank.run(debit_twice)

    assert await bank.stored() == (0, 39)


@in_virtual_time
async def test_mutating_rolled_back_object_is_rejected(bank):
    async def retry(self):
        book = self.book.value
        with suppress(ValueError):
            async with transaction(self):
                book.balance -= 30
                raise ValueError("no")
        async with transaction(self):
            book.balance -= 30
            self.count.value += 1

    with pytest.raises(GrainError, match=r"outdated object of Wallet\.book"):
        await bank.run(retry)

    assert await bank.stored() == (0, 100)


@pytest.mark.parametrize("saves", [False, True])
@in_virtual_time
async def test_fields_never_share_objects(bank, saves):
    async def archive(self):
        if saves:
            await self.previous.save(self.book.value)
            self.book.value.balance = 1
        else:
            self.previous.value = self.book.value

    async def debit(self):
        self.book.value.balance = 1

    await bank.wallet.decorated(body(archive))
    await bank.wallet.decorated(body(debit))

    assert (await bank.wallet.details())[:2] == (Book(1), Book(100))


@pytest.mark.parametrize("share", ["item", "field of an item", "inserted item"])
@in_virtual_time
async def test_rollback_covers_object_from_other_field(bank, share):
    async def take(self):
        if share == "item":
            self.book.value = self.shelf.value[0]
        elif share == "field of an item":
            self.book.value = Book(5, self.shelf.value[0].lines)
        else:
            self.shelf.value.insert(0, self.book.value)

    async def fail(self):
        self.book.value.lines.append("refused")
        raise ValueError("no")

    async def check(self):
        assert self.book.value.lines == self.shelf.value[0].lines == []

    await bank.wallet.decorated(body(take))
    with pytest.raises(GrainError, match="no"):
        await bank.wallet.decorated(body(fail))

    await bank.run(check)


@pytest.mark.parametrize("reader", ["topic handler", "concurrent method"])
@in_virtual_time
async def test_shared_list_items_are_no_conflict(bank, reader):
    async def add_one(self):
        for book in self.shelf.value:
            book.balance += 1

    async def read_then_add_one(self):
        await self.holds.put("length", len(self.shelf.value))
        await asyncio.sleep(2)
        async with transaction(self):
            await add_one(self)

    async def filter_shelf(self):
        self.shelf.value = self.shelf.value[1:]

    async def check(self):
        assert self.shelf.value == [Book(4 if reader == "topic handler" else 3)]

    await bank.cluster.subscribe("books", bank.wallet, guarantee="at_most_once")
    publish = functools.partial(bank.cluster.publisher().publish, "books", body(add_one), wait_for="delivered")
    first = asyncio.ensure_future(publish()) if reader == "topic handler" else bank.start(read_then_add_one)
    await asyncio.sleep(1)

    await bank.wallet.decorated(body(filter_shelf))
    await first
    if reader == "topic handler":
        await publish()

    await bank.run(check)


@in_virtual_time
async def test_clear_and_forget_are_transactional(bank):
    async def fill(self):
        self.count.value, self.book.value.balance = 5, 5
        await self.holds.put("a", 1)
        await self.journal.append("a")

    async def clear(self):
        await self.count.clear()
        await self.book.clear()
        self.book.value.balance += 1
        assert self.count.value in (0, 1)

    async def forget(self):
        self.count.value = 9
        await self.forget()
        assert (await self.holds.count(), list(self.journal)) == (0, [])

    await bank.wallet.decorated(body(fill))
    await bank.wallet.decorated(body(clear))
    assert await bank.stored() == (0, 101)

    await bank.wallet.decorated(body(forget))

    assert not await bank.has_record()
    assert await bank.stored() == (0, 100)


@in_virtual_time
async def test_generated_default_is_stable_after_save(bank):
    async def rotate(self):
        await self.api_key.clear()

    *_, first = await bank.wallet.details()
    await bank.wallet.add(1)
    await bank.wallet.deactivate()
    assert (await bank.wallet.details())[2] == first

    await bank.run(rotate)
    *_, second = await bank.wallet.details()
    await bank.wallet.deactivate()

    assert (await bank.wallet.details())[2] == second != first


# --- nesting and tasks ------------------------------------------------------------------------------------


@in_virtual_time
async def test_nested_joins_outer_across_tasks(bank):
    async def add_both(self):
        await asyncio.gather(self.add(1), self.add(2))
        assert self.count.value == 3
        assert await bank.wallet.view() == (0, 100)

    await bank.wallet.decorated(body(add_both))

    assert await bank.stored() == (3, 100)


@in_virtual_time
async def test_caught_nested_failure_fails_outer(bank):
    async def catch(self):
        with suppress(ValueError):
            async with transaction(self):
                self.count.value += 1
                raise ValueError("no")

    with pytest.raises(GrainError, match="nested transaction failed"):
        await bank.wallet.decorated(body(catch))

    assert await bank.stored() == (0, 100)


@pytest.mark.parametrize("fails", [False, True])
@in_virtual_time
async def test_task_survives_only_on_commit(bank, fails):
    tasks = []

    async def later(self):
        await asyncio.sleep(1)
        self.count.value += 1
        await self.count.save()

    async def start(self):
        tasks.append(asyncio.create_task(later(self)))
        if fails:
            raise ValueError("no")

    with suppress(GrainError):
        await bank.wallet.decorated(body(start))
    (error,) = await asyncio.gather(*tasks, return_exceptions=True)

    assert isinstance(error, StateError) is fails
    assert await bank.stored() == (0 if fails else 1, 100)


@in_virtual_time
async def test_nested_task_is_never_half_committed(bank):
    tasks = []

    async def move(self):
        async with transaction(self):
            self.book.value.balance -= 1
            await asyncio.sleep(2)
            self.count.value += 1

    async def start(self):
        tasks.append(asyncio.create_task(move(self)))
        await asyncio.sleep(1)

    with pytest.raises(GrainError, match="still in a nested transaction"):
        await bank.wallet.decorated(body(start))
    await asyncio.gather(*tasks, return_exceptions=True)

    assert await bank.stored() == (0, 100)


@in_virtual_time
async def test_stream_cannot_yield_inside(bank):
    assert [item async for item in bank.wallet.stream(False)] == [1]

    with pytest.raises(GrainError, match="yields inside a transaction"):
        await anext(bank.wallet.stream(True))

    await bank.wallet.add(10)
    assert await bank.stored() == (11, 100)


def test_decorator_rejects_streams_and_sync():
    for function in (Wallet.stream, lambda self: None):
        with pytest.raises(TypeError, match="not an `async def` without `yield`"):
            transaction(function)


# --- isolation --------------------------------------------------------------------------------------------


async def debit_slowly(self):
    async with transaction(self):
        self.book.value.balance -= 30
        assert self.count.value in (0, 1)
        await asyncio.sleep(10)


@in_virtual_time
async def test_other_calls_see_only_committed_state(bank):
    debit = bank.start(debit_slowly)
    await asyncio.sleep(1)

    assert await bank.wallet.view() == await bank.wallet.view_exclusively() == (0, 100)

    await debit
    assert await bank.stored() == (0, 70)


@in_virtual_time
async def test_plain_save_waits_for_reader(bank):
    async def count(self):
        self.count.value += 1
        await self.count.save()

    debit = bank.start(debit_slowly)
    await asyncio.sleep(1)

    await bank.run(count)

    assert debit.done()
    assert await bank.stored() == (1, 70)


@pytest.mark.parametrize("style", ["mutate", "replace", "save after the commit"])
@in_virtual_time
async def test_plain_save_fails_after_change(bank, style):
    async def deposit(self):
        if style == "replace":
            await self.book.save(Book(self.book.value.balance + 5))
        else:
            self.book.value.balance += 5
            await asyncio.sleep(0 if style == "mutate" else 20)
            await self.book.save()

    debit = bank.start(debit_slowly)
    await asyncio.sleep(1)

    with pytest.raises(GrainError, match=r"Cannot save Wallet\.book"):
        await bank.run(deposit)

    await debit
    assert await bank.stored() == (0, 70)


@in_virtual_time
async def test_self_deadlock_fails_immediately(bank):
    async def call_back(self):
        await self.context.grain(Wallet, "ada").add(1)

    async def through_bob(self):
        await self.context.grain(Wallet, "bob").exclusive(body(call_back))

    async with asyncio.timeout(1):
        with pytest.raises(GrainError, match="would deadlock"):
            await bank.wallet.decorated(body(through_bob))


@in_virtual_time
async def test_oneway_self_call_runs_afterwards(bank):
    async def tell(self):
        await self.context.grain(Wallet, "ada", idempotency_key="once").add_later(1)
        await asyncio.sleep(1)
        self.count.value = 10

    await bank.wallet.decorated(body(tell))
    await asyncio.sleep(1)

    assert await bank.stored() == (11, 100)


@in_virtual_time
async def test_waiting_times_out(bank):
    async def wait_for_own_task(self):
        task = asyncio.create_task(self.add(1))
        async with transaction(self):
            await task

    async def in_background(self):
        await asyncio.sleep(1)
        await wait_for_own_task(self)

    async def start(self):
        tasks.append(asyncio.create_task(in_background(self)))

    tasks = []
    await bank.run(start)

    with pytest.raises(StateError, match="timed out after 30 s waiting for another transaction"):
        await tasks[0]


# --- unknown outcomes and redelivery ----------------------------------------------------------------------


@pytest.mark.parametrize("is_applied", [False, True])
@in_virtual_time
async def test_lost_commit_reply_is_resolved_later(bank, is_applied):
    await bank.wallet.add(1)
    bank.on_next_write(lose, is_applied=is_applied)

    first, second = await asyncio.gather(bank.wallet.add(10), bank.wallet.add(100), return_exceptions=True)

    assert (first.outcome, first.retryable, second) == (Outcome.MAY_HAVE_RUN, False, None)
    assert await bank.stored() == (111 if is_applied else 101, 100)


@pytest.mark.slow
@pytest.mark.parametrize("is_applied", [False, True])
@pytest.mark.parametrize("delivery", ["outbox", "topic"])
@in_virtual_time
async def test_redelivery_is_applied_once(bank, delivery, is_applied):
    outages = [ConnectionError("no answer")]

    async def credit(self):
        self.book.value.balance += 30
        if outages:
            bank.on_next_write(lose, is_applied=is_applied)
            raise outages.pop()

    if delivery == "outbox":
        await bank.cluster.grain(Wallet, "bob").exclusive(
            body(lambda self: self.outbox.call(self.context.grain(Wallet, "ada").decorated, body(credit)))
        )
    else:
        await subscribe_as_stored(bank.cluster, "credits", bank.wallet, guarantee="at_least_once")
        await bank.cluster.publisher().publish("credits", body(credit))
    await asyncio.sleep(60)

    assert await bank.stored() == (0, 130)


@pytest.mark.slow
@pytest.mark.parametrize("receiver", ["exclusive", "concurrent", "another grain"])
@pytest.mark.parametrize("is_lost", [False, True])
@in_virtual_time
async def test_outbox_call_sees_its_commit(bank, receiver, is_lost):
    seen = []

    async def look(self):
        seen.append(self.count.value if self.context.identity == "ada" else (await ada(self).view())[0])

    def ada(self):
        return self.context.grain(Wallet, "ada")

    async def store(self):
        method = self.context.grain(Wallet, "bob").exclusive if receiver == "another grain" else getattr(self, receiver)
        async with transaction(self):
            await self.count.save(1)
            await self.outbox.call(method, body(look))

    async def reply_late():
        await asyncio.sleep(0.4)
        if is_lost:
            await lose()

    await bank.cluster.outbox.call(bank.wallet.view)  # so the queue is being polled
    await asyncio.sleep(1)
    bank.on_next_write(reply_late, is_applied=True)

    await asyncio.gather(bank.start(store), return_exceptions=True)
    await asyncio.sleep(10)

    assert seen == [1]


@pytest.mark.gate
@pytest.mark.parametrize("delivery", ["outbox", "topic"])
@in_virtual_time
async def test_late_noop_delivery_creates_no_record(bank, delivery):
    seen = []

    async def ignore(self):
        seen.append(self.count.value)

    if delivery == "outbox":
        await bank.cluster.outbox.call(bank.wallet.decorated, body(ignore))
    else:
        await subscribe_as_stored(bank.cluster, "credits", bank.wallet, guarantee="at_least_once")
        await bank.cluster.publisher().publish("credits", body(ignore))
    await asyncio.sleep(60)

    assert seen == [0]
    assert not await bank.has_record()


def test_cancel_after_commit_undoes_nothing():
    """With `forget_after`, a grain's first commit is followed by the write of its expiry reminder."""

    async def debit(self):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.02), transaction(self):
                self.book.value.balance -= 30

    async def scenario():
        site = MemorySite(MemoryDatabase(VirtualClock().wall))

        async def slow_down():
            site.database.on_request = lambda _: asyncio.sleep(0.05)

        async with cluster_of(1, kinds=[Wallet.kind(forget_after=timedelta(days=1))], site=site) as cluster:
            bank = Bank(cluster.members[0], site.database)
            bank.on_next_write(slow_down, is_applied=True)

            await bank.run(debit)

            assert await bank.stored() == (0, 70)

    virtual_clock.run(scenario())


# --- warnings ---------------------------------------------------------------------------------------------


async def use_block_correctly(self):
    async with transaction(self):
        await self.count.save(self.count.value + 1)
        await self.count.save(7)
        for _ in range(2):
            self.book.value.balance += 1
            await self.book.save()
    with suppress(ValueError):
        async with transaction(self):
            await self.count.save(self.count.value + 1)
            raise ValueError("no")


@pytest.mark.parametrize("action", [use_block_correctly, debit_slowly])
@in_virtual_time
async def test_correct_blocks_log_nothing(bank, action):
    with capture_logs() as logs:
        for _ in range(2):
            await bank.run(action)
            await bank.wallet.deactivate()
            await asyncio.sleep(5)

    assert warnings_in(logs) == []


@in_virtual_time
async def test_too_many_changes_store_nothing(bank, monkeypatch):
    async def hold_many(self):
        self.count.value = 1
        for number in range(4):
            await self.holds.put(str(number), 1)

    monkeypatch.setattr("dbgrains.state.commit.transaction.CHANGES_MAX", 3)

    with pytest.raises(GrainError, match="more than 3 changes in one transaction"):
        await bank.wallet.decorated(body(hold_many))
    assert await bank.stored() == (0, 100)
    assert not await bank.has_record()


@in_virtual_time
async def test_ended_transaction_has_no_connection(bank):
    async def connect_late(self):
        async with transaction(self) as tx:
            self.count.value = 1
        await tx.connection()

    with pytest.raises(GrainError, match="the transaction is not open"):
        await bank.run(connect_late)
    assert await bank.stored() == (1, 100)


@in_virtual_time
async def test_unserializable_mutation_stores_nothing(bank):
    async def mutate(self):
        self.count.value = 1
        self.book.value.lines.append(object())

    with pytest.raises(GrainError, match="book"):
        await bank.wallet.decorated(body(mutate))
    assert (await bank.wallet.details())[0] == Book()
    assert await bank.stored() == (0, 100)
