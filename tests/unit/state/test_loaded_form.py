"""The warnings about state that would load as something else."""

import re
import threading
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

import pydantic
import pytest
from google.protobuf.duration_pb2 import Duration

from dbgrains import Cluster, Grain, State, StateList, StateMap
from dbgrains.state.checks.mistakes import SUBCLASS, UNSTORED_ATTRIBUTE


@dataclass
class Card:
    worth: int = 50

    def __post_init__(self):
        self.unspent, self.lock, self.itself = self.worth, threading.Lock(), self

    @cached_property
    def label(self):
        return str(self.worth)


class Voucher(Card):
    pass


@dataclass(frozen=True)
class Price:
    cents: int


@dataclass
class Hand:
    cards: list[Card]
    top: Card | None = None

    def __post_init__(self):
        self.top = self.cards[0]


class Profile(pydantic.BaseModel, extra="allow"):
    _visits: int = 0


def changed(value, **attributes):
    for name, attribute in attributes.items():
        setattr(value, name, attribute)
    return value


@pytest.fixture
def reported(caplog):
    def so_far():
        records = [record for record in caplog.records if record.name.startswith("dbgrains.checks.")]
        return [
            (one.name.rpartition(".")[2], one.dbgrains["event"], re.sub(r"\w+\.<locals>\.", "", one.dbgrains["found"]))
            for one in records
        ]

    return so_far


async def store(annotation, value, *, transactional=True):
    class Box(Grain, transactional=transactional):
        item = State(annotation)

        async def put(self) -> None:
            await self.item.save(value)

        async def touch(self) -> None: ...

    async with Cluster("shop", kinds=[Box]) as cluster:
        await cluster.grain(Box, "a").put()
        await cluster.grain(Box, "a").touch()


@pytest.mark.parametrize("transactional", [True, False])
@pytest.mark.parametrize(
    ("annotation", "value", "mistake", "found"),
    [
        (list[Card], [*(Card() for _ in range(500)), Voucher()], SUBCLASS, "Voucher in Box.item"),
        (dict[str, int], defaultdict(int), SUBCLASS, "defaultdict in Box.item"),
        (Card, changed(Card(), unspent=0), UNSTORED_ATTRIBUTE, "Card.unspent"),
        (dict[str, Card], {"secret": changed(Card(), is_blocked=True)}, UNSTORED_ATTRIBUTE, "Card.is_blocked"),
        (Profile, changed(Profile(), _visits=1), UNSTORED_ATTRIBUTE, "Profile._visits"),
    ],
)
async def test_a_difference_is_reported_once(reported, annotation, value, mistake, found, transactional):
    await store(annotation, value, transactional=transactional)

    assert reported() == [("item", mistake.event, found)]


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Card, changed(Card(), label="cached", unspent=50)),
        (Hand, Hand([Card(), Card()])),
        (list[Duration], [Duration(), Duration()]),
        (Sequence[Price], [Price(1)] * 2),
        (list[tuple[int, int]], [(1, 2)] * 2),
        (Profile, Profile(nickname="ada")),
    ],
)
async def test_what_loading_restores_is_not_reported(reported, annotation, value):
    await store(annotation, value)

    assert reported() == []


async def test_entries_and_items_are_checked(reported):
    class Shop(Grain, transactional=True):
        cards = StateMap(str, Card)
        sold = StateList(Card, maxlen=5)

        async def issue(self) -> None:
            await self.cards.put("a", Voucher())
            await self.sold.append(Voucher())

        async def spend(self) -> None:
            (await self.cards.get("a")).unspent = 0

    async with Cluster("shop", kinds=[Shop]) as cluster:
        await cluster.grain(Shop, "a").issue()
        await cluster.grain(Shop, "a").spend()

    assert [found for _, _, found in reported()] == ["Voucher in Shop.cards", "Voucher in Shop.sold", "Card.unspent"]


async def test_a_large_attribute_is_compared_only_in_part(reported):
    lookups = []

    class Catalog(dict):
        def get(self, key, default):
            lookups.append(key)
            return super().get(key, default)

    @dataclass
    class Shelf:
        def __post_init__(self):
            self.catalog = Catalog.fromkeys(range(50_000))

    await store(Shelf, Shelf())

    assert reported() == []
    assert 0 < len(lookups) < 5_000
