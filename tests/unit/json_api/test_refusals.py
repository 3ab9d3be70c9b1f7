"""Invalid JSON arguments are refused at their first error, and nested ones at the limit."""

import json
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import AfterValidator, BaseModel, ConfigDict, ValidationError, field_validator

from dbgrains import Grain
from dbgrains.json_api.method import ArgumentsError, TypedJson
from dbgrains.serialization.nesting import depth_of, is_json_deeper
from dbgrains.serialization.pydantic_api import error_text
from dbgrains.serialization.references import NO_CALLER

CHECKED: list[int] = []


def positive(count: int) -> int:
    CHECKED.append(count)
    if count < 1:
        raise ValueError("not positive")
    return count


class Line(BaseModel):
    count: Annotated[int, AfterValidator(positive)]


class Order(BaseModel):
    lines: list[Line] = []
    sequence: Sequence[Line] = []
    fixed: tuple[Line, ...] | None = None
    by_name: dict[str, Line] = {}
    parts: list[Order] = []
    extra: Any = None


class StrictOrder(BaseModel):
    model_config = ConfigDict(strict=True)
    lines: list[Line]


class Batch(BaseModel):
    lines: list[Line]


class Counts(BaseModel):
    counts: list[Annotated[int, AfterValidator(positive)]]


class Tolerant(BaseModel):
    required: Batch
    optional: Batch

    @field_validator("optional", mode="wrap")
    @classmethod
    def drop_invalid_lines(cls, value, handler):
        try:
            return handler(value)
        except ValidationError as error:
            invalid = {one["loc"][1] for one in error.errors()}
            return handler({"lines": [line for index, line in enumerate(value["lines"]) if index not in invalid]})


@dataclass
class Comment:
    replies: list[Comment] = field(default_factory=list)
    extra: Any = None


type Tree = list[Tree] | int


class Shop(Grain):
    async def order(self, value: Order) -> None: ...
    async def batches(self, value: list[Counts]) -> None: ...
    async def strict(self, value: StrictOrder) -> None: ...
    async def tolerant(self, value: Tolerant) -> None: ...
    async def anything(self, value: Any) -> None: ...
    async def items(self, value: list[Any] | None) -> None: ...
    async def comment(self, value: Comment) -> None: ...
    async def tree(self, value: Tree) -> None: ...


def call(method, text):
    CHECKED.clear()
    return TypedJson(Shop.contract().methods[method]).call(f'{{"value": {text}}}'.encode(), NO_CALLER)


def refusal(method, text):
    with pytest.raises(ArgumentsError) as caught:
        call(method, text)
    assert caught.value.is_json
    return caught.value


def lists(levels):
    return "[" * levels + "]" * levels


def chain(name, levels, last="{}"):
    return f'{{"{name}": [' * levels + last + "]}" * levels


LINES = [{"count": 1}] + [{"count": 0}] * 500


@pytest.mark.parametrize(
    ("method", "value", "path"),
    [
        ("order", {"lines": LINES}, "lines[1]"),
        ("order", {"sequence": LINES}, "sequence[1]"),
        ("order", {"fixed": LINES}, "fixed[1]"),
        ("order", {"by_name": dict(enumerate(LINES))}, "by_name.1"),
        ("order", {"parts": [{"lines": LINES}] * 3}, "parts[0].lines[1]"),
        ("strict", {"lines": LINES}, "lines[1]"),
        ("tolerant", {"required": {"lines": LINES}, "optional": {"lines": []}}, "required.lines[1]"),
    ],
)
def test_validation_stops_at_the_first_invalid_item(method, value, path):
    assert refusal(method, json.dumps(value)).path == f"value.{path}.count"
    assert len(CHECKED) <= 4  # a strict model is tried in two modes


def test_validation_stops_within_an_item_of_a_list_argument():
    assert refusal("batches", json.dumps([{"counts": [0] * 500}] * 2)).path == "value[0].counts[0]"
    assert CHECKED == [0]


def test_wrap_validator_still_gets_all_errors():
    call("tolerant", json.dumps({"required": {"lines": []}, "optional": {"lines": LINES}}))

    assert CHECKED[:502] == [1] + [0] * 500 + [1]


def test_message_lists_the_first_errors_and_counts_all():
    with pytest.raises(ValidationError) as caught:
        Batch(lines=[{}] * 3000)

    lines = error_text(caught.value).splitlines()

    assert (lines[0], len(lines)) == ("3000 validation errors for Batch", 2001)
    assert lines[-2:] == ["lines.999.count", "  Field required"]


@pytest.mark.parametrize(
    ("method", "form"),
    [
        ("anything", "%s"),
        ("items", "%s"),
        ("order", '{"extra": %s}'),
        ("comment", chain("replies", 99, '{"extra": %s}')),
    ],
    ids=["any", "list", "model", "tree"],
)
def test_untyped_position_takes_64_levels(method, form):
    call(method, form % lists(64))

    assert "nested deeper than 64 levels. Flatten" in str(refusal(method, form % lists(65)))


@pytest.mark.parametrize(
    ("method", "text"),
    [("comment", chain("replies", 200)), ("order", chain("parts", 100)), ("tree", lists(100))],
    ids=["dataclass", "model", "alias"],
)
def test_recursive_type_may_be_deeper(method, text):
    call(method, text)


@pytest.mark.parametrize(
    ("method", "text"),
    [("anything", lists(400_000)), ("order", chain("parts", 300)), ("tree", lists(2000))],
    ids=["any", "model", "alias"],
)
def test_value_that_exhausts_the_stack_is_refused_with_advice(method, text):
    assert "nested too deeply. Flatten" in str(refusal(method, text))


TEXTS = st.text('[]{}"\\a')


@given(
    st.recursive(TEXTS, lambda parts: st.lists(parts) | st.dictionaries(TEXTS, parts), max_leaves=8), st.integers(0, 4)
)
def test_depth_of_json_ignores_its_strings(value, levels):
    assert is_json_deeper(json.dumps(value).encode(), levels) == (depth_of(value, 100) > levels)
