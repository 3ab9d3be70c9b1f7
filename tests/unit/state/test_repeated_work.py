"""Commits reuse encoded values, and a full list removes items by key. Neither may change what is stored."""

from contextlib import nullcontext, suppress

import pydantic
import pytest

from dbgrains import Grain, GrainError, State, StateList, StorageUnavailableError, readonly, reentrant
from dbgrains.testing import cluster_of
from dbgrains.testing.cluster_fixture import MemorySite
from tests.unit.state.lost_writes import lose_next_write


class Basket(Grain, transactional=True):
    items = State(list[str], default=[])

    async def add(self, item: str) -> None:
        self.items.value.append(item)
        if item == "bad":
            raise GrainError("rejected")

    async def pop(self) -> None:
        self.items.value.pop()

    async def read(self) -> list[str]:
        return self.items.value

    @reentrant
    async def add_later(self, item: str) -> None:
        items = self.items.value
        await self.context.cluster.grain(Basket, self.context.identity).read()
        items.append(item)
        self.items.save_later(within=60)

    @readonly
    async def scribble(self) -> None:
        self.items.value.append("unsaved")

    async def leave(self) -> None:
        self.context.deactivate()


@pytest.mark.parametrize(
    ("calls", "expected"),
    [
        (["add b", "pop"], ["a"]),
        (["add bad", "read", "add b"], ["a", "b"]),
        (["add b", "read", "add bad"], ["a", "b"]),
        (["add_later b", "add bad"], ["a", "b"]),
        (["scribble", "read"], ["a"]),
    ],
)
async def test_changes_after_a_read_commit_or_roll_back(calls, expected):
    async with cluster_of(1, kinds=[Basket]) as cluster:
        basket = cluster.members[0].grain(Basket, "one")
        for name, *arguments in map(str.split, ["add a", "read", *calls, "leave"]):
            with pytest.raises(GrainError, match="rejected") if arguments == ["bad"] else nullcontext():
                await getattr(basket, name)(*arguments)

        assert await basket.read() == expected


def room_of(maxlen):
    class Room(Grain):
        lines = StateList(int, maxlen=maxlen)

        async def say(self, batches: list[list[int]]) -> list[int]:
            for batch in batches:
                with suppress(StorageUnavailableError):
                    await self.lines.extend(batch)
            return list(self.lines)

    return Room


async def say(site, maxlen, *batches):
    room = room_of(maxlen)
    async with cluster_of(1, kinds=[room], site=site) as cluster:
        return await cluster.members[0].grain(room, "one").say(list(batches))


@pytest.mark.parametrize(("before", "after"), [(3, 3), (4, 3), (1_001, 1_000)])
async def test_a_full_list_leaves_no_older_items_in_the_store(before, after):
    site = MemorySite()
    await say(site, before, list(range(before)))
    await say(site, after, [before], [before + 1])

    assert await say(site, 2_000) == list(range(before + 2))[-after:]


async def test_a_full_list_can_drop_an_item_whose_reply_was_lost():
    site = MemorySite()
    lose_next_write(site, applied=True)

    assert await say(site, 2, [1, 2], [3]) == [2, 3]


class PlainNote(pydantic.BaseModel):
    text: str


class SealedNote(PlainNote):
    @pydantic.field_serializer("text")
    def seal(self, text):
        return f"sealed:{text}"

    @pydantic.field_validator("text", mode="before")
    @classmethod
    def unseal(cls, text):
        return text.removeprefix("sealed:")


async def test_a_read_does_not_rewrite_a_value_for_a_new_serializer():
    site = MemorySite()
    for model in (PlainNote, SealedNote, PlainNote):

        class Diary(Grain, transactional=True):
            note = State(model)

            async def read(self) -> str:
                if self.note.value is None:
                    self.note.value = PlainNote(text="hello")
                return self.note.value.text

        async with cluster_of(1, kinds=[Diary], site=site) as cluster:
            assert await cluster.members[0].grain(Diary, "one").read() == "hello"
