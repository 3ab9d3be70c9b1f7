"""`dbgrains state` with deep values, huge numbers, and many mistakes."""

import sys
from dataclasses import dataclass, field
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import AfterValidator, BaseModel

from dbgrains import ConfigError, State, StateList, StateMap
from dbgrains.migration import load_errors
from tests.support.migration import grain_with, inside

pytestmark = pytest.mark.timeout(120)

CHECKED = []


def positive(number):
    CHECKED.append(number)
    if number < 1:
        raise ValueError(f"{number} is not positive")
    return number


class Score(BaseModel):
    points: Annotated[int, AfterValidator(positive)]


class Scores(BaseModel):
    scores: list[Score] = []


@dataclass
class Comment:
    text: str = ""
    replies: list[Comment] = field(default_factory=list)


Forum = grain_with(
    "forum",
    first=State(Comment, default_factory=Comment),
    threads=StateMap(int, Comment),
    recent=StateList(Comment, maxlen=5),
    extra=State(dict[str, Any], default_factory=dict),
    results=State(Scores, default_factory=Scores),
    by_user=StateMap(int, Score),
    latest=StateList(Score, maxlen=5),
    count=State(int, default=0),
    price=State(Decimal, default=Decimal(0)),
    at=State(datetime | None, default=None),
)


def thread(levels):
    comment = Comment()
    for _ in range(levels):
        comment = Comment(replies=[comment])
    return comment


def nested(levels, wrap=lambda inner: [inner], value=1):
    for _ in range(levels):
        value = wrap(value)
    return value


async def mistakes(site, **state):
    CHECKED.clear()
    with pytest.raises(ConfigError) as caught:
        await site.put(Forum, {"grain": "forum/new", "state": state}, is_dry_run=True)
    return [line.removeprefix("line 1 (forum/new): ") for line in str(caught.value).splitlines()[1:]]


@pytest.fixture
async def started(site):
    async with site.running(Forum) as cluster:
        yield cluster


async def test_deep_values_are_read_and_repaired_at_their_depth(site, started):
    async def fill(grain):
        grain.first.value = thread(400)
        grain.extra.value = {"title": "", "deep": nested(300)}
        await grain.threads.put(1, thread(400))
        await grain.recent.append(thread(400))

    await inside(started, Forum, "1", fill)
    limit = sys.getrecursionlimit()
    (line,) = await site.get(Forum)
    state = line["state"]
    for comment in (state["first"], state["threads"]["1"], state["recent"][0]):
        comment["text"] = "edited"
    state["extra"]["title"] = "edited"

    assert await site.put(Forum, line, is_dry_run=True) == (1, 0, {})
    assert await site.put(Forum, line) == (1, 0, {})
    assert ((await site.get(Forum))[0]["state"], sys.getrecursionlimit()) == (state, limit)


async def test_new_value_must_be_within_the_limit_unless_it_is_typed(site, started):
    typed = nested(150, lambda inner: {"replies": [inner]}, {})
    line = {"grain": "forum/1", "state": {"extra": {"deep": nested(63)}, "first": typed}}

    assert await site.put(Forum, line) == (1, 0, {})
    for levels in (64, 400):
        (mistake,) = await mistakes(site, extra={"deep": nested(levels)})
        assert mistake == "extra: its lists and objects are nested deeper than 64 levels. Flatten them"
    for levels in (600, 3000, 7000):
        (mistake,) = await mistakes(site, extra={"deep": nested(levels)})
        assert "nested too deeply. Flatten" in mistake


async def test_value_is_searched_for_quoted_secrets_once_for_all_its_mistakes(site, started, monkeypatch):
    walks, texts_in = [], load_errors._texts_in
    monkeypatch.setattr(load_errors, "_texts_in", lambda *arguments: walks.append(1) or texts_in(*arguments))

    found = await mistakes(site, results={"scores": [{"points": -number} for number in range(100, 1600)]})

    assert (len(found), len(walks), found[-1]) == (1001, 1, "There may be more mistakes.")
    assert found[999] == "results.scores.999.points: Value error, *** is not positive"


async def test_entries_are_counted_before_they_are_converted(site, started):
    found = await mistakes(site, by_user={user: {"points": 1} for user in range(10_001)}, latest=[{"points": 1}] * 6)

    assert found[0].startswith("by_user: this adds 10,001 entries, and one write takes 10,000")
    assert (found[1:], CHECKED) == (["latest: 6 items; expected at most 5"], [])


async def test_conversion_stops_at_a_thousand_mistakes(site, started):
    await mistakes(site, by_user={number: {"points": -number} for number in range(3000)})

    assert len(set(CHECKED)) == 1000


async def test_huge_number_is_a_mistake_of_its_line(site, started):
    numbers = ["1e999999999", "-1e999999999", "1e" + "9" * 22, "9" * 400, "9" * 5000]
    forms = [
        '"version": %s, "state": {"count": "x"}',
        '"state": {"count": %s, "at": 1}',
        '"state": {"price": %s, "at": 1}',
        '"state": {"at": %s}',
        '"state": {"extra": {"a": {"$float": %s}}, "at": 1}',
        '"state": {"extra": {"$map": [[{"a": %s}, 1]]}, "at": 1}',
        '"state": {"by_user": {"%s": {"points": 1}}}',
    ]
    parts = [form % number for form in forms for number in numbers]

    with pytest.raises(ConfigError) as caught:
        await site.put(Forum, *(f'{{"grain": "forum/{index}", {part}}}' for index, part in enumerate(parts)))

    assert {int(line.split()[1].rstrip(":")) for line in str(caught.value).splitlines()[1:]} == set(range(1, 36))
