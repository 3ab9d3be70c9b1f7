"""`transactional=True`. `tests/conformance/state/test_transactional.py` runs random programs on each store."""

import asyncio
import operator
import weakref
from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Generic, TypeVar

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    GrainError,
    RequestTimeoutError,
    State,
    StateList,
    StateMap,
    cancellable,
    readonly,
    reentrant,
    transaction,
    workflow,
)
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.testing import cluster_of, virtual_clock
from tests.support.waiting import until

T = TypeVar("T")
BODIES = []
DAY = timedelta(days=1)


@dataclass
class Voucher:
    amount: int = 10
    users: list[str] = field(default_factory=list)


class Shop(Grain, transactional=True):
    total = State(int, default=0)
    tags = State(list[str], default=[])
    vouchers = StateMap(int, Voucher)
    history = StateList(Voucher, maxlen=5)

    async def run(self, number: int) -> int | None:
        return await BODIES[number](self)

    async def add(self, amount: int) -> int:
        self.total.value += amount
        if self.total.value < 0:
            raise GrainError("negative")
        return self.total.value

    async def on_receive(self, amount: int) -> None:
        self.total.value += amount

    async def leave(self) -> None:
        self.context.deactivate()

    @readonly
    async def view(self) -> tuple[int, list[str], dict[int, Voucher], list[Voucher]]:
        vouchers = {key: value async for key, value in self.vouchers.items()}
        return self.total.value, self.tags.value, vouchers, list(self.history)


def body(function):
    BODIES.append(function)
    return len(BODIES) - 1


@asynccontextmanager
async def open_shop(cls=Shop, **options):
    async with Cluster("shop", kinds=[cls.kind(keep_keys=DAY, **options)]) as cluster:
        yield cluster, cluster.grain(cls, "main", timeout=60)


async def stored(shop):
    """What a new activation loads, which must be what this one shows."""
    shown = await shop.view()
    await shop.leave()
    assert await shop.view() == shown
    return shown


def fill(count):
    return body(lambda self: self.vouchers.put_many({key: Voucher() for key in range(count)}))


@pytest.fixture
def early_eviction(monkeypatch):
    monkeypatch.setattr("dbgrains.state.commit.tracked_objects.EVICTION_BYTES", 5_000)


async def test_methods_and_messages_commit_or_roll_back():
    async with open_shop() as (cluster, shop):
        await shop.add(5)
        with pytest.raises(GrainError, match="negative"):
            await shop.add(-6)
        for _ in range(2):
            await cluster.grain(Shop, "main", idempotency_key="a").add(100)
            await shop.leave()
        await cluster.subscribe("sales", shop, guarantee="at_most_once")
        await cluster.publisher().publish("sales", 20, wait_for="delivered")

        assert (await stored(shop))[0] == 125


async def test_overrides_mixins_and_generic_bases_are_wrapped():
    class Tagging:
        async def tag(self, tag: str, more: list[str] = []) -> None:  # noqa: B006
            more.append(tag)
            self.tags.value += more

    class Keeper(Grain, ABC, Generic[T]):
        async def keep(self, value: T) -> T:
            self.tags.value.append(value)
            return value

        @abstractmethod
        async def add(self, amount: int) -> int: ...

    class Outlet(Tagging, Shop, Keeper[str]):
        async def add(self, amount: int) -> int:
            self.tags.value.append("added")
            return await super().add(amount)

    async with open_shop(Outlet) as (cluster, shop):
        await shop.tag("a")
        await shop.tag("b")
        await shop.keep("c")
        await cluster.outbox.call(shop.add, 1)
        await cluster.pass_time(1)
        with pytest.raises(GrainError, match="negative"):
            await shop.add(-2)

        assert (await stored(shop))[:2] == (1, ["a", "b", "c", "added"])
    assert not hasattr(Tagging.tag, "__wrapped__")


async def test_wrapping_keeps_the_method_resolution_order():
    class Base:
        async def name(self) -> str:
            return "base"

    class Left(Base, Shop): ...

    class Right(Base):
        async def name(self) -> str:
            return "right " + await super().name()

    class Both(Left, Right):
        async def name(self) -> str:
            return "both " + await super().name()

    async with open_shop(Both) as (_, shop):
        assert await shop.name() == "both right base"


async def test_a_readonly_call_adds_no_encode_to_later_reads(monkeypatch):
    class Tagged(Shop):
        @readonly
        async def count(self) -> int:
            return len(self.tags.value)

    async def read(self):
        return len(self.tags.value)

    async with open_shop(Tagged) as (_, shop):

        async def encodes_per_read():
            for _ in range(30):  # past the checks of the first calls
                await shop.run(body(read))
            encodes.clear()
            await shop.run(body(read))
            return len(encodes)

        encodes, snapshot = [], VersionedCodec.snapshot
        monkeypatch.setattr(VersionedCodec, "snapshot", lambda *args: (encodes.append(1), snapshot(*args))[1])
        await shop.run(body(lambda self: self.tags.save(["new"])))
        before = await encodes_per_read()
        await shop.count()

        assert await encodes_per_read() == before


def test_a_subclass_cannot_opt_out():
    with pytest.raises(ConfigError, match="mark it @readonly or @reentrant"):

        class Plain(Shop, transactional=False): ...


async def test_interleaved_methods_streams_and_workflows_hold_no_lock():
    class Waiting(Shop):
        @reentrant
        async def wait(self) -> None:
            waiting.set()
            await until(lambda: self.total.value == 3)
            async with transaction(self):
                (await self.vouchers.get(0)).amount = 1

        async def totals(self) -> AsyncIterator[int]:
            yield self.total.value

        @workflow
        async def sell(self) -> int:
            return await self.add(3)

    waiting = asyncio.Event()
    async with open_shop(Waiting) as (_, shop):
        await shop.run(fill(1))
        waiter = asyncio.ensure_future(shop.wait())
        await waiting.wait()
        await shop.sell()
        await waiter

        assert [total async for total in shop.totals()] == [3]
        assert (await stored(shop))[2] == {0: Voucher(1)}


async def test_a_key_has_one_object():
    async def read(self):
        first, second = await asyncio.gather(self.vouchers.get(0), self.vouchers.get(0))
        assert first is second is (await self.vouchers.get_many([0]))[0] is (await anext(self.vouchers.items()))[1]
        await self.vouchers.put(0, new := Voucher())
        assert await self.vouchers.get(0) is new
        first.amount, new.amount = 1, 2

    async with open_shop() as (_, shop):
        await shop.run(fill(1))
        await shop.run(body(read))

        assert (await stored(shop))[2] == {0: Voucher(2)}


async def test_a_scan_does_not_revive_an_entry_that_it_has_removed():
    async def scan(self):
        async for key, voucher in self.vouchers.items():
            voucher.amount += 1
            await self.vouchers.remove(key + 1)

    async with open_shop() as (_, shop):
        await shop.run(fill(4))
        await shop.run(body(scan))

        assert (await stored(shop))[2] == {0: Voucher(11), 2: Voucher(11)}


async def test_a_scan_frees_only_the_entries_that_are_out_of_reach(early_eviction):
    async def scan(self):
        whole, part, seen = await self.vouchers.get(0), (await self.vouchers.get(1)).users, []
        (await self.vouchers.get(2)).amount = 2
        async for _, voucher in self.vouchers.items():
            seen.append(weakref.ref(voucher))
        whole.amount = 0
        part.append("ada")
        return sum(reference() is not None for reference in seen)

    async with open_shop() as (_, shop):
        await shop.run(fill(300))

        assert await shop.run(body(scan)) < 20
        assert list((await stored(shop))[2].values())[:4] == [Voucher(0), Voucher(10, ["ada"]), Voucher(2), Voucher()]


async def test_a_scan_that_mutates_too_much_fails_early(early_eviction, monkeypatch):
    async def scan(self):
        async for key, voucher in self.vouchers.items():
            voucher.amount = 0
            assert key < 100

    async with open_shop() as (_, shop):
        await shop.run(fill(150))
        monkeypatch.setattr("dbgrains.state.map.CHANGES_MAX", 20)

        with pytest.raises(GrainError, match="changes in one transaction"):
            await shop.run(body(scan))
        assert (await stored(shop))[2][0] == Voucher()


async def mutate_item(self):
    self.history[-1].users.append("ada")


async def mutate_appended(self):
    await self.history.append(voucher := Voucher())
    voucher.amount = 1


async def invalidate_entry(self):
    (await self.vouchers.get(0)).amount = "ten"


async def change_after_forget(self):
    await self.forget()
    self.total.value = 5


async def catch_own_error(self):
    with suppress(GrainError):
        await self.add(-5)


@pytest.mark.parametrize(
    ("mistake", "error"),
    [
        (mutate_item, "item of Shop.history"),
        (mutate_appended, "item of Shop.history"),
        (invalidate_entry, "must be Voucher"),
        (change_after_forget, "changed Shop.total after"),
        (catch_own_error, "move its code to a private method"),
    ],
)
async def test_a_change_that_cannot_be_stored_fails_the_call(mistake, error):
    async def change(self):
        self.total.value = 1
        await mistake(self)

    async with open_shop() as (_, shop):
        await shop.run(fill(1))
        await shop.run(body(lambda self: self.history.append(Voucher())))

        with pytest.raises(GrainError, match=error):
            await shop.run(body(change))
        assert await stored(shop) == (0, [], {0: Voucher()}, [Voucher()])


async def test_forget_discards_earlier_changes():
    async def close(self):
        self.total.value += 1
        await self.forget()
        return self.total.value + len(self.tags.value)

    async with open_shop() as (_, shop):
        await shop.add(1)

        assert await shop.run(body(close)) == 2
        assert await stored(shop) == (0, [], {}, [])


async def test_a_list_can_be_rewritten():
    async def rewrite(self):
        items = list(self.history)
        items[0].amount = 1
        await self.history.clear()
        await self.history.extend(items)

    async with open_shop() as (_, shop):
        await shop.run(body(lambda self: self.history.append(Voucher())))
        await shop.run(body(rewrite))

        assert (await stored(shop))[3] == [Voucher(1)]


async def append_tag(self):
    self.tags.value.append("callback")


async def mutate_entry(self):
    (await self.vouchers.get(0)).amount = 1


@pytest.mark.parametrize("write", [append_tag, mutate_entry, lambda self: self.add(1), lambda self: self.forget()])
async def test_a_callback_reads_committed_state_and_cannot_write(write):
    async def read(self):
        return len(self.tags.value) + (await self.vouchers.get(0)).amount

    async def call_back(self):
        self.tags.value.append("outer")
        other = self.context.grain(Shop, "other")
        with pytest.raises(GrainError, match="its open transaction waits for this call"):
            await other.run(body(lambda it: it.context.grain(Shop, "main").run(body(write))))
        return await other.run(body(lambda it: it.context.grain(Shop, "main").run(body(read))))

    async with open_shop(call_chain_reentrancy=True) as (_, shop):
        await shop.run(fill(1))

        assert await shop.run(body(call_back)) == 10
        assert await stored(shop) == (0, ["outer"], {0: Voucher()}, [])


def test_a_cancellable_method_is_cancelled_and_rolled_back():
    class Slow(Shop):
        @cancellable
        async def hang(self) -> None:
            self.total.value = 1
            await self.run(body(lambda _: asyncio.Event().wait()))

    async def scenario():
        async with open_shop(Slow) as (cluster, shop):
            with pytest.raises(RequestTimeoutError):
                await cluster.grain(Slow, "main", timeout=1).hang()

            assert (await stored(shop))[0] == 0

    virtual_clock.run(scenario())


async def test_a_class_without_state_commits_its_jobs():
    class Till(Grain, transactional=True):
        async def sell(self, amount: int) -> None:
            await self.outbox.call(self.context.grain(Shop, "main").add, amount)
            if amount > 10:
                raise GrainError("too much")

    async with Cluster("shop", kinds=[Till, Shop]) as cluster:
        await cluster.grain(Till, "a").sell(3)
        with pytest.raises(GrainError, match="too much"):
            await cluster.grain(Till, "a").sell(30)
        await cluster.pass_time(1)

        assert await cluster.grain(Shop, "main").add(0) == 3


async def test_a_deployment_adds_and_removes_the_option_and_keeps_unknown_fields(monkeypatch):
    @dataclass
    class Noted(Voucher):
        note: str = ""

    class Plain(Grain, kind="store", transactional=False):
        vouchers = StateMap(int, Noted)

        @transaction
        async def raise_all(self) -> list[str]:
            found = {key: await self.vouchers.get(key, Noted(note="gift")) for key in range(3)}
            await self.vouchers.put_many({key: Noted(one.amount + 1, note=one.note) for key, one in found.items()})
            return [f"{one.amount} {one.note}" for one in found.values()]

    class Safe(Grain, kind="store", transactional=True):
        vouchers = StateMap(int, Voucher)

        async def raise_all(self) -> list[str]:
            async for _, voucher in self.vouchers.items():
                voucher.amount += 1
            return []

    monkeypatch.setattr("dbgrains.state.map._INCOMPLETE_MAX", 1)
    async with cluster_of(0) as fixture:
        for cls, keys in [(Plain, "a"), (Safe, "ab"), (Plain, "bc")]:
            member = await fixture.add_member([cls.kind(keep_keys=DAY)])
            if len(fixture.members) > 1:
                await fixture.leave(fixture.members[0])
            replies = [await member.grain(cls, "main", idempotency_key=key).raise_all() for key in keys]

    assert replies == [[], ["12 gift"] * 3]


@pytest.mark.parametrize(
    "use", [operator.getitem, operator.delitem, operator.contains, lambda m, k: operator.setitem(m, k, 1)]
)
async def test_using_a_map_as_a_dict_names_its_methods(use):
    async with open_shop() as (_, shop):
        with pytest.raises(GrainError, match=r"Shop.vouchers is a StateMap.*put\(key, value\)"):
            await shop.run(body(lambda self: use(self.vouchers, 1)))


class Page(Grain, transactional=True):
    published = State(list[list[str]], default=[])
    draft = State(list[list[str]], default=[])
    archive = State(list[list[str]], default=[])

    async def publish(self) -> None:
        self.draft.value, self.published.value = [["hello"]], [["hello"]]

    async def discard_edit(self) -> None:
        self.draft.value[0].append("spam")
        self.draft.value = self.published.value

    async def archive_draft(self) -> None:
        self.archive.value, self.draft.value = self.draft.value, self.published.value

    async def edit(self, name: str) -> None:
        getattr(self, name).value[0].append(name)

    async def leave(self) -> None:
        self.context.deactivate()

    async def view(self) -> list[list[list[str]]]:
        return [self.published.value, self.draft.value, self.archive.value]


async def test_edit_is_discarded_by_assigning_equal_state():
    async with open_shop(Page) as (_, page):
        await page.publish()

        for _ in range(3):
            await page.discard_edit()
        await page.edit("draft")

        assert await stored(page) == [[["hello"]], [["hello", "draft"]], []]


async def test_moved_object_leaves_state_that_gets_equal_value():
    async with open_shop(Page) as (_, page):
        await page.publish()

        await page.archive_draft()
        await page.edit("archive")

        assert await stored(page) == [[["hello"]], [["hello"]], [["hello", "archive"]]]


@pytest.mark.parametrize("is_rejected", [False, True])
async def test_mutation_through_an_attribute_from_an_earlier_call_commits_or_rolls_back(is_rejected):
    async def keep(self):
        self.kept = self.tags.value
        self.kept.append("tea")

    async def mutate(self):
        self.kept.append("knife")
        assert self.tags.value[-1] == "knife"
        if is_rejected:
            raise GrainError("rejected")

    async with open_shop() as (_, shop):
        for _ in range(2):
            await shop.run(body(keep))

        with pytest.raises(GrainError, match="rejected") if is_rejected else nullcontext():
            await shop.run(body(mutate))

        assert (await stored(shop))[1] == (["tea", "tea"] if is_rejected else ["tea", "tea", "knife"])


async def test_repeated_assignment_does_not_tie_two_states_together():
    class Blog(Page):
        async def publish_draft(self) -> None:
            self.published.value[0] = self.draft.value[0]

    async with open_shop(Blog) as (_, blog):
        await blog.publish()

        for _ in range(2):
            await blog.publish_draft()
        await blog.edit("draft")

        assert await stored(blog) == [[["hello"]], [["hello", "draft"]], []]
