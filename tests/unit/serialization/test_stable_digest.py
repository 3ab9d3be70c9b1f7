"""Equal requests have equal stable digests in every deployment, and different requests do not."""

import dataclasses
import itertools
from datetime import datetime
from typing import Any, Literal
from uuid import UUID, uuid4

import attrs
import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel, Field, SecretStr, create_model

from dbgrains import Cluster, Grain, GrainError
from dbgrains.serialization.stable_digest import stable_digest

SCALARS = st.none() | st.integers() | st.text(max_size=3) | st.binary(max_size=3) | st.uuids() | st.dates()
VALUES = st.recursive(
    SCALARS | st.frozensets(SCALARS, max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(SCALARS, inner, max_size=3),
    max_leaves=5,
)
BODIES = st.fixed_dictionaries({}, optional={"title": st.sampled_from([None, ""]), "tags": st.just([]), "x": VALUES})


class Trace(BaseModel):
    id: UUID = Field(default_factory=uuid4)


class Edit(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    title: str | None = None
    tags: list[str] = Field(default_factory=lambda: ["new"])
    trace: Trace = Field(default_factory=Trace)
    password: SecretStr | None = None
    x: Any = None
    due: datetime | None = None


class Lock(BaseModel, extra="allow"):
    action: Literal["lock"] = "lock"


class Unlock(BaseModel):
    action: Literal["unlock"] = "unlock"


class Comment(Trace, extra="forbid"):
    text: str


class Annotation(Comment, extra="allow"):
    pass


class Page(Grain):
    async def comment(self, comment: Comment, annotation: Annotation) -> UUID:
        assert not annotation.model_extra
        return comment.id

    async def apply(self, change: Edit) -> UUID:
        return change.id


def digest(value):
    found = stable_digest([[value]], ignores_generated=True)
    assert found
    return found


def record_class(library, **fields):
    if library == "pydantic":
        return create_model("Item", **{name: (Any, Field(**how)) for name, how in fields.items()})
    if library == "attrs":
        fields = {name: {key.removeprefix("default_"): how[key] for key in how} for name, how in fields.items()}
        return attrs.make_class("Item", {name: attrs.field(**how) for name, how in fields.items()})
    make = msgspec.defstruct if library == "msgspec" else dataclasses.make_dataclass
    field = msgspec.field if library == "msgspec" else dataclasses.field
    return make("Item", [(name, Any, field(**how)) for name, how in fields.items()])


@pytest.mark.slow
@pytest.mark.parametrize("library", ["pydantic", "attrs", "msgspec", "dataclasses"])
@given(value=VALUES, default=SCALARS)
def test_new_fields_matter_only_if_used(library, value, default):
    old = record_class(library, a={})
    factories = {"c": {"default_factory": list}, "d": {"default_factory": lambda: ["en"]}}
    new = record_class(library, a={}, b={"default": default}, **factories)

    assert digest(old(a=value)) == digest(new(a=value))
    assert len({digest(new(a=value, **used)) for used in ({}, {"b": [default]}, {"c": [1]}, {"d": []})}) == 4


@pytest.mark.gate
@given(VALUES, VALUES)
def test_only_equal_values_match(one, other):
    assert (digest(one) == digest(other)) == (one == other)


@given(BODIES, BODIES)
def test_only_equal_bodies_match(one, other):
    assert digest(Edit(**one)) == digest(Edit(**one))
    assert (digest(Edit(**one)) == digest(Edit(**other))) == (one == other)


@given(st.permutations([0, 32, 64, None, "a"]))
def test_order_is_ignored_in_sets_and_dicts(items):
    for unordered in (set, dict.fromkeys):
        assert digest(unordered(items)) == digest(unordered(items[::-1]))
    assert digest(items) != digest(items[::-1])


def test_similar_values_differ():
    values = [Lock(), Lock(door=1), Unlock(), 1, True, 1.0, Edit(password="a"), Edit(password="b")]
    values += [Edit(due="2030-01-01T01:00+01:00"), Edit(due="2030-01-01T00:00Z")]

    assert len(set(map(digest, values))) == len(values)


def test_generated_values_matter_without_key():
    assert stable_digest([Edit()]) != stable_digest([Edit()])


def test_sequence_is_not_advanced():
    numbers = itertools.count()

    digest(record_class("dataclasses", id={"default_factory": lambda: next(numbers)})())

    assert next(numbers) == 1


def test_unreadable_object_has_no_digest():
    client = object()

    assert not stable_digest([client, {1}])
    assert stable_digest([client, {1}], opaque={id(client)})


def test_stored_form_is_unchanged():
    assert digest(Edit(title=None, tags=["a"], x={1: {2, 3}})).hex() == "a27c73a327f4a57c"


async def test_key_ignores_only_generated_values():
    appended, cleared, nested = Edit(), Edit(), Edit()
    appended.tags.append("urgent")
    cleared.tags.clear()
    nested.trace.id = uuid4()

    async with Cluster("digests", kinds=[Page]) as cluster:
        page = cluster.grain(Page, "home", idempotency_key="edit-1")

        assert await page.apply(Edit()) == await page.apply(Edit())
        for other in (Edit(title=None), Edit(id=uuid4()), appended, cleared, nested):
            with pytest.raises(GrainError, match="other arguments"):
                await page.apply(other)


async def test_generated_ids_are_ignored_with_any_extra():
    async with Cluster("digests", kinds=[Page]) as cluster:
        page = cluster.grain(Page, "home", idempotency_key="comment-1")
        first = await page.comment(Comment(text="a"), Annotation(text="b"))

        assert await page.comment(Comment(text="a"), Annotation(text="b")) == first
        with pytest.raises(GrainError, match="other arguments"):
            await page.comment(Comment(text="a", id=uuid4()), Annotation(text="b"))
