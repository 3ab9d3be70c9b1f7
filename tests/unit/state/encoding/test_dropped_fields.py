"""Old code warns when it drops a newer field of an object, but not when it removes the object."""

from dataclasses import dataclass

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, State, StateMap, transaction
from dbgrains.testing.redis_server import EmbeddedRedis


@dataclass
class OldLine:
    sku: str
    count: int = 1


@dataclass
class Line(OldLine):
    note: str = "for Bob"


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


class Cart(Grain, transactional=False):
    lists = State(dict[str, list[Line]], default={})
    archive = StateMap(int, dict[str, list[Line]])

    @transaction
    async def fill(self) -> None:
        self.lists.value = {"now": [Line("tea"), Line("jam"), Line("nut")]}
        await self.archive.put(1, self.lists.value)


class OldCart(Grain, kind="cart", transactional=False):
    lists = State(dict[str, list[OldLine]], default={})
    archive = StateMap(int, dict[str, list[OldLine]])

    @transaction
    async def edit(self, edits: str) -> None:
        entry = await self.archive.get(1)
        for name in edits.split():
            EDITS[name](self.lists.value)
            EDITS[name](entry)
        await self.archive.put(1, entry)


@pytest.mark.parametrize(
    ("carts", "is_dropped"),
    [
        (["change"], True),
        pytest.param(["change reorder"], True, marks=pytest.mark.slow),
        pytest.param(["move"], True, marks=pytest.mark.slow),
        (["reorder", "remove", "insert", "append", "duplicate", "clear", "remove append"], False),
    ],
)
async def test_warning_after_rollback(carts, is_dropped):
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        async with Cluster("shop", kinds=[Cart], redis=redis.url) as cluster:
            for edits in carts:
                await cluster.grain(Cart, edits).fill()

        async with Cluster("shop", kinds=[OldCart], redis=redis.url) as cluster:
            with capture_logs() as lines:
                for edits in carts:
                    await cluster.grain(OldCart, edits).edit(edits)

    dropped = {one["state"]: one["fields"] for one in lines if "drops stored fields" in one["event"]}
    assert dropped == ({"OldCart.lists": ["note"], "OldCart.archive": ["note"]} if is_dropped else {})
