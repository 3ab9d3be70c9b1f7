"""A snapshot puts the earlier content back into the same objects."""

from collections import Counter, OrderedDict, defaultdict, deque
from copy import deepcopy
from dataclasses import dataclass

import msgspec
import pytest
from google.protobuf.wrappers_pb2 import StringValue

from dbgrains.state.snapshot import Snapshot

pydantic = pytest.importorskip("pydantic")


@dataclass(slots=True)
class Plain:
    items: list[int]


class Struct(msgspec.Struct):
    items: list[int]


class Model(pydantic.BaseModel, validate_assignment=True, extra="allow"):
    items: list[int] = pydantic.Field(default_factory=list)


def change_and_replace(value):
    value.items.append(2)
    value.items = [3]


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ([1, 2], list.reverse),
        ({1, 2}, set.pop),
        (bytearray(b"ab"), bytearray.pop),
        (deque([1, 2], maxlen=2), lambda one: one.append(3)),
        (Counter(a=2), lambda one: one.update("ab")),
        (OrderedDict(a=1, b=2), lambda one: one.move_to_end("a")),
        (defaultdict(list, a=[1]), lambda one: one["b"].append(one["a"].pop())),
        (Plain([1]), change_and_replace),
        (Struct([1]), change_and_replace),
        (Model(), change_and_replace),
        (Model(), lambda one: setattr(one, "other", 1)),
        (StringValue(value="a"), lambda one: one.Clear()),
    ],
)
def test_a_change_deep_within_a_value_is_found_and_taken_back(value, change):
    before, outer = deepcopy(value), {"key": ([value],)}
    outer["itself"] = outer
    snapshot = Snapshot(outer)
    assert not snapshot.has_changed

    change(value)
    assert snapshot.has_changed
    snapshot.restore()

    assert outer["key"][0][0] is value
    assert value == before
