"""`referenced_parts` finds the parts of a value that something else holds, and `find_reachable` finds the holder."""

import copy
import enum
import functools
import logging
from collections import OrderedDict, deque
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import msgspec
import pydantic
import pytest

from dbgrains.serialization.tree import node_of
from dbgrains.state.tracking.object_graph import REFERENCES_MAX, find_reachable, referenced_parts
from dbgrains.state.tracking.part_copies import replace_parts


@dataclass(frozen=True)
class Price:
    cents: int


class FrozenModel(pydantic.BaseModel, frozen=True):
    cents: int


class Size(tuple, enum.Enum):
    SMALL = (1, 2)


class Line(msgspec.Struct):
    cents: int


@dataclass
class Plain:
    users: list[str] = field(default_factory=list)


class Model(pydantic.BaseModel):
    users: list[str] = []


class Packed(msgspec.Struct, gc=False):
    users: list[str] = []


@dataclass(frozen=True, slots=True)
class Frozen:
    users: list[str] = field(default_factory=list)
    shared_default: tuple[int, ...] = (1, 2)


def parts_of(holder, annotation=Any):
    parts = referenced_parts(node_of(annotation, is_stored=True), [holder.value])
    return set(parts.held), parts.has_repeats


@pytest.mark.parametrize("constant", [Price(1), FrozenModel(cents=1), Size.SMALL, (1, (2,)), Line])
def test_constants_are_not_mutable(constant):
    holder = SimpleNamespace(value=[constant, constant])

    assert parts_of(holder) == (set(), False)


@pytest.mark.parametrize("is_typed", [True, False])
@pytest.mark.parametrize("cls", [Plain, Model, Packed, Frozen])
def test_reference_to_a_nested_part_is_found(cls, is_typed):
    holder = SimpleNamespace(value={"a": (cls(),), "b": None})
    annotation = dict[str, tuple[cls, ...] | None] if is_typed else object

    part = holder.value["a"][0].users
    assert parts_of(holder, annotation) == ({id(part)}, False)
    del part
    assert parts_of(holder, annotation) == (set(), False)


@pytest.mark.parametrize("annotation", [Any, list, list[dict[str, Any]], list[dict]])
def test_parts_of_json_data_are_found(annotation):
    holder = SimpleNamespace(value=[{"id": 1, "rows": [{}, "a", []]}, {"id": 2}])

    empty_dict, _, empty_list = holder.value[0]["rows"]
    assert parts_of(holder, annotation) == ({id(empty_dict), id(empty_list)}, False)
    holder.value[1]["more"] = empty_list
    del empty_dict, empty_list
    assert parts_of(holder, annotation) == (set(), True)


def test_cycle_is_a_repeat_that_nothing_else_holds():
    holder = SimpleNamespace(value=[[]])
    holder.value[0].append(holder.value)

    assert parts_of(holder) == (set(), True)


@pytest.mark.parametrize(
    "holding",
    [
        lambda part: SimpleNamespace(inner={"a": [part]}),
        lambda part: lambda: part,
        lambda part: lambda items=part: items,
        lambda part: part.append,
        lambda part: functools.partial(len, part),
        lambda part: (item for item in part),
        lambda part: Packed(part),
    ],
)
def test_holder_is_found(holding):
    part = ["ada"]

    assert find_reachable([holding(part)], {id(part)}) == {id(part)}
    assert find_reachable([holding(["ada"])], {id(part)}) == set()


def test_search_skips_what_leads_to_every_constant():
    assert find_reachable([parts_of, logging.getLogger(), pytest, Plain], {id(CONSTANT)}) == set()


def test_search_of_too_much_data_is_inconclusive():
    assert find_reachable([[0] * 2 * REFERENCES_MAX], {id(CONSTANT)}) is None


CONSTANT = Plain()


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


def test_a_frozendict_is_searched_but_is_no_mutable_part():
    limits, tags = frozendict(seats=5), ["a"]
    holder = SimpleNamespace(value=[limits, frozendict(tags=tags)])

    assert parts_of(holder, list[frozendict[str, int | list[str]]]) == ({id(tags)}, False)
