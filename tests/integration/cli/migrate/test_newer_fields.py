"""Old code cannot erase a newer field of an object that it changes. It may remove the object, or a removed field."""

from contextlib import nullcontext
from dataclasses import dataclass
from itertools import count

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, GrainError, InMemoryAgent, InMemoryProvider, SingleNodeIdentityLookup, State, StateMap
from tests.support.migration import grain_with, inside
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)


@dataclass
class OldLine:
    sku: str
    count: int = 1


@dataclass
class Line(OldLine):
    discount: int = 0


def cart_of(line, **options):
    lists = dict[str, list[line]]
    return grain_with("cart", options, lists=State(lists, default={}), archive=StateMap(int, lists))


Cart, OldCart = cart_of(Line), cart_of(OldLine)


def raise_count(lists):
    lists["now"][0].count += 1


EDITS = {
    "change": raise_count,
    "reorder": lambda lists: lists["now"].reverse(),
    "remove": lambda lists: lists["now"].pop(0),
    "insert": lambda lists: lists["now"].insert(0, OldLine("egg")),
    "append": lambda lists: lists["now"].append(OldLine("egg")),
    "duplicate": lambda lists: lists["now"].append(OldLine("tea")),
    "move": lambda lists: lists.update(later=[lists["now"].pop()]),
    "clear": dict.clear,
}


async def fill(cluster, identity="a", discount=30):
    async def action(cart):
        cart.lists.value = {"now": [Line(sku, 1, discount) for sku in ("tea", "jam", "nut")]}
        await cart.archive.put(1, cart.lists.value)

    await inside(cluster, Cart, identity, action)


async def edit(cluster, identity="a", edits="change", *, in_map=False, cls=OldCart):
    async def action(cart):
        lists = await cart.archive.get(1) if in_map else cart.lists.value
        for name in edits.split():
            EDITS[name](lists)
        await (cart.archive.put(1, lists) if in_map else cart.lists.save())

    await inside(cluster, cls, identity, action)


async def first_line(cluster, identity="a"):
    return await inside(cluster, Cart, identity, lambda cart: vars(cart.lists.value["now"][0]))


class PreferOldest:
    def choose(self, request):
        return min(request.hosts, key=lambda host: host.id)


async def test_after_a_rollback_only_an_erasing_edit_fails(site):
    harmless = ["reorder", "remove", "insert", "append", "duplicate", "clear", "remove append"]
    await site.warnings_of(OldCart)
    async with site.running(Cart) as cluster:
        for identity in ("a", *harmless):
            await fill(cluster, identity)

    async with site.running(OldCart) as cluster:
        for in_map in (False, True):
            for edits in harmless:
                await edit(cluster, edits, edits, in_map=in_map)
            for edits in ("change", "change reorder", "move"):
                with pytest.raises(GrainError, match=r"'discount'.*dbgrains migrate --erase-removed"):
                    await edit(cluster, "a", edits, in_map=in_map)

    async with site.running(Cart) as cluster:
        assert await first_line(cluster) == {"sku": "tea", "count": 1, "discount": 30}


@pytest.mark.gate
@pytest.mark.parametrize("transactional", [True, False])
async def test_named_command_resolves_the_error(site, transactional):
    old = cart_of(OldLine, transactional=transactional)
    await site.warnings_of(OldCart)
    async with site.running(Cart) as cluster:
        await fill(cluster)

    async with site.running(old) as cluster:
        with pytest.raises(GrainError, match="--erase-removed"):
            await edit(cluster, cls=old)
        await site.migrate(old, erases=True)
        await edit(cluster, cls=old)

    async with site.running(Cart) as cluster:
        assert await first_line(cluster) == {"sku": "tea", "count": 2, "discount": 0}


@pytest.mark.gate
async def test_retry_reaches_a_member_that_has_started_later(site):
    async with site.running(OldCart) as old:
        async with site.running(Cart) as canary:
            await until(lambda: len(old.members) == len(canary.members) == 2)
            for identity in map(str, count()):
                if await inside(canary, Cart, identity, lambda cart: isinstance(cart, Cart)):
                    break
            await fill(canary, identity)
        await inside(old, OldCart, identity, lambda cart: None)  # activates it while this is the only member

        async with site.running(Cart) as new:
            await until(lambda: len(old.members) == 2)
            with pytest.raises(GrainError, match="only newer code declares") as raised:
                await edit(old, identity)
            await edit(old, identity)
            line = await first_line(new, identity)

    assert raised.value.retryable
    assert line == {"sku": "tea", "count": 2, "discount": 30}


@pytest.mark.gate
async def test_late_retry_does_not_return_to_the_old_member(site):
    served_by_new_code = []

    async def retry(cart) -> None:
        served_by_new_code.append(isinstance(cart, new_cart))

    def kind_of(cls):
        return cls.kind(member_strategy=PreferOldest())

    old_cart, new_cart = (
        grain_with("cart", lists=State(dict[str, list[line]], default={}), retry=retry) for line in (OldLine, Line)
    )
    await site.warnings_of(old_cart)
    async with site.running(new_cart) as canary:
        await inside(canary, new_cart, "a", lambda cart: cart.lists.value.update(now=[Line("tea", 1, 30)]))

    async with site.running(kind_of(old_cart)) as old, site.running(kind_of(new_cart)):
        await until(lambda: len(old.members) == 2)
        with pytest.raises(GrainError, match="only newer code declares"):
            await edit(old, cls=old_cart)
        await old.outbox.call_later(4, old.grain(old_cart, "a").retry)  # as after a job's third failure
        await until(lambda: served_by_new_code, 30)

    assert served_by_new_code == [True]


@pytest.mark.gate
async def test_field_that_has_its_default_may_be_dropped(site):
    await site.warnings_of(OldCart)
    async with site.running(Cart) as cluster:
        await fill(cluster, discount=0)

    async with site.running(OldCart) as cluster:
        await edit(cluster)


@pytest.mark.gate
@pytest.mark.parametrize("is_recorded", [True, False])
async def test_deliberate_removal_is_no_error(site, is_recorded):
    async with site.running(Cart) as cluster:
        await fill(cluster)
    if not is_recorded:
        await site.forget_schemas()

    async with site.running(OldCart) as cluster:
        await edit(cluster)
        await edit(cluster, edits="change reorder", in_map=True)

    async with site.running(Cart) as cluster:
        assert await first_line(cluster) == {"sku": "tea", "count": 2, "discount": 30}


@pytest.mark.gate
async def test_removed_field_does_not_go_to_another_item(site):
    def replace(cart):
        cart.lists.value["now"][0] = OldLine("egg")

    async with site.running(Cart) as cluster:
        await fill(cluster)
    async with site.running(OldCart) as cluster:
        await inside(cluster, OldCart, "a", replace)

    async with site.running(Cart) as cluster:
        assert await first_line(cluster) == {"sku": "egg", "count": 1, "discount": 0}


@dataclass(frozen=True)
class OldShelf:
    row: int


@dataclass(frozen=True)
class Shelf(OldShelf):
    level: int = 0


@pytest.mark.parametrize("levels", [[0], [3], [0, 3]])
async def test_newer_field_of_a_dict_key_is_not_erased(site, levels):
    old = grain_with("store", stock=State(dict[OldShelf, OldLine], default={}))
    new = grain_with("store", stock=State(dict[Shelf, Line], default={}))
    stock = {Shelf(1, level): Line("tea", 1, 30) for level in levels}
    await site.warnings_of(old)
    async with site.running(new) as cluster:
        await inside(cluster, new, "a", lambda store: store.stock.save(stock))

    async with site.running(old) as cluster:
        with pytest.raises(GrainError, match="erase the stored field 'level'") if any(levels) else nullcontext():
            await inside(cluster, old, "a", lambda store: store.stock.save({OldShelf(1): OldLine("tea", 2)}))

    async with site.running(new) as cluster:
        stored = await inside(cluster, new, "a", lambda store: store.stock.value)
    assert stored == (stock if any(levels) else {Shelf(1): Line("tea", 2, 30)})


async def test_store_without_a_record_warns():
    agent = InMemoryAgent()

    def member(cls):
        return Cluster("shop", kinds=[cls], provider=InMemoryProvider(agent), lookup=SingleNodeIdentityLookup())

    async with member(Cart) as cluster:
        await fill(cluster)
    async with member(OldCart) as cluster:
        with capture_logs() as lines:
            await edit(cluster)

    assert [one["fields"] for one in lines if "drops stored fields" in one["event"]] == [["discount"]]
