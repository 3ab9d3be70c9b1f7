"""`ObjectGraph` finds the mutable objects of a value, and its links show whether one was replaced."""

import copy
import enum
from collections import OrderedDict, deque
from dataclasses import dataclass

import msgspec
import pydantic
import pytest

from dbgrains import Cluster, Grain, State
from dbgrains.state.commit import draft
from dbgrains.state.commit.object_graph import ObjectGraph
from dbgrains.state.commit.part_copies import replace_parts


@dataclass(frozen=True)
class Price:
    cents: int


class FrozenModel(pydantic.BaseModel, frozen=True):
    cents: int


class Size(tuple, enum.Enum):
    SMALL = (1, 2)


class Line(msgspec.Struct):
    cents: int


@pytest.mark.parametrize("constant", [Price(1), FrozenModel(cents=1), Size.SMALL, (1, (2,)), Line])
def test_constants_are_not_mutable(constant):
    value = [constant]

    assert ObjectGraph([value]).mutable == {id(value): value}


@pytest.mark.parametrize(
    "holder", [[[], []], deque([[], []]), {0: [], 1: []}, OrderedDict({0: [], 1: []}), {0: "a", 1: Line(1)}]
)
def test_links_show_an_equal_replacement(holder):
    links = ObjectGraph([{"outer": (holder,)}]).links
    assert all(one.are_intact for one in links)

    holder[1] = copy.copy(holder[1])

    assert not all(one.are_intact for one in links)


def test_cycle_ends():
    value = [[]]
    value[0].append(value)

    assert len(ObjectGraph([value]).mutable) == 2


class Ledger(Grain, transactional=True):
    credits = State(list[Line], default=[])
    debits = State(list[Line], default=[])

    async def book(self, count: int) -> None:
        self.credits.value += [Line(1) for _ in range(count)]
        self.debits.value += [Line(1) for _ in range(count)]

    async def latest(self) -> tuple[Line, Line]:
        return self.credits.value[-1], self.debits.value[-1]


async def test_reading_large_values_builds_no_graph(monkeypatch):
    built = []
    monkeypatch.setattr(draft, "ObjectGraph", lambda values: built.append(values) or ObjectGraph(values))
    async with Cluster("bank", kinds=[Ledger]) as cluster:
        ledger = cluster.grain(Ledger, "a")
        await ledger.book(1000)
        assert len(built) == 2

        for _ in range(5):
            await ledger.latest()

    assert len(built) == 2


class Loose(pydantic.BaseModel, extra="allow"):
    kept: list[int] = []


@pytest.mark.parametrize(
    "holding",
    [
        lambda shared: deque([[], shared]),
        lambda shared: OrderedDict(inner=(1, [shared])),
        lambda shared: Loose(notes=shared),
        lambda shared: [Line(shared)],
    ],
)
def test_only_shared_parts_are_replaced(holding):
    shared = [1]
    value = holding(shared)
    equal = copy.deepcopy(value)

    assert replace_parts(value, {id(shared)}, copy.deepcopy(value)) is value

    shared.append(2)
    assert value == equal
