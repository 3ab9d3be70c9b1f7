"""Commits reuse encoded values, and a full list removes items by key. Neither may change what is stored."""

import uuid
from contextlib import nullcontext, suppress

import pydantic
import pytest

from dbgrains import Cluster, Grain, GrainError, State, StateList, StorageUnavailableError, readonly, reentrant
from dbgrains.state.encoding.versioned import VersionedCodec
from dbgrains.state.tracking import object_graph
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


class Ledger(Grain, transactional=True):
    rows = State(list[list[int]], default=[])
    totals = State(dict[str, int], default={})

    async def add(self, count: int, is_counted: bool) -> None:
        self.rows.value.extend([number] for number in range(count))
        if is_counted:
            self.totals.value["rows"] = len(self.rows.value)


async def test_a_second_value_adds_no_search_of_the_large_one(monkeypatch):
    searched, find_suspects = [], object_graph._find_suspects

    def record(node, *arguments):
        searched.append(node.cls)
        return find_suspects(node, *arguments)

    async with Cluster("ledgers", kinds=[Ledger]) as cluster:
        ledger = cluster.grain(Ledger, "one")
        await ledger.add(100, True)
        monkeypatch.setattr(object_graph, "_find_suspects", record)
        await ledger.add(1, False)
        alone = searched.count(list)
        searched.clear()
        await ledger.add(1, True)

        assert searched.count(list) == alone


def room_of(maxlen):
    class Room(Grain, transactional=False):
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


class Order(pydantic.BaseModel):
    lines: list[str] = []


class Desk(Grain, transactional=True):
    order = State(Order, default_factory=Order)

    async def place(self, order: Order) -> None:
        self.order.value = order

    async def add(self, line: str) -> None:
        self.order.value.lines.append(line)
        if line == "bad":
            raise GrainError("rejected")

    async def read(self) -> list[str]:
        return self.order.value.lines


async def test_a_repeated_commit_encodes_its_value_once(monkeypatch):
    encoded = []
    snapshot = VersionedCodec.snapshot
    monkeypatch.setattr(VersionedCodec, "snapshot", lambda *given: encoded.append(1) or snapshot(*given))

    async with Cluster("desks", kinds=[Desk]) as cluster:
        desk = cluster.grain(Desk, "one")
        for _ in range(2):  # the first calls, and then a sample, are also encoded to look for mistakes
            encoded.clear()
            for _ in range(100):
                await desk.add("b")
                await desk.place(Order(lines=["c"]))

        assert 200 <= len(encoded) < 250
        with pytest.raises(GrainError, match="rejected"):
            await desk.add("bad")
        assert await desk.read() == ["c"]


class SaltedNote(PlainNote):
    """Like encryption, its serializer gives other bytes each time."""

    @pydantic.field_serializer("text")
    def seal(self, text):
        return f"{uuid.uuid4().hex}:{text}"

    @pydantic.field_validator("text", mode="before")
    @classmethod
    def unseal(cls, text):
        return text.rpartition(":")[2]


async def test_a_read_after_a_commit_of_encrypted_values_writes_nothing():
    class Diary(Grain, transactional=True):
        notes = State(list[SaltedNote], default=[])

        async def write(self, texts: list[str]) -> None:
            self.notes.value = [SaltedNote(text=text) for text in texts]

        async def read(self) -> list[str]:
            return [note.text for note in self.notes.value]

    site = MemorySite()
    async with cluster_of(1, kinds=[Diary], site=site) as cluster:
        diary = cluster.members[0].grain(Diary, "one")
        for texts in (["old"], [], ["new"]):  # only the empty list is stored as its snapshot
            await diary.write(texts)
        lose_next_write(site, applied=False)

        assert await diary.read() == ["new"]
