"""`find` as a list page, and the background builds of its indexes."""

import asyncio
import random
import re
from base64 import urlsafe_b64encode
from dataclasses import dataclass
from itertools import batched, islice
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    ClusterStateError,
    ConfigError,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    State,
    StateIndex,
    SyncCluster,
)
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.core.cluster.internals import internals
from dbgrains.interfaces.state_index import IndexedStore, PagedIndexStore
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.search import finder
from dbgrains.state.search.find import FindTyped, find_typed
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of, open_storage


class Chat(Grain, listed=True, transactional=False):
    active = State(int, default=0, index=True)

    async def touch(self, at: int) -> None:
        await self.active.save(at)


def names(grains: Any) -> list[str]:
    return [grain.cluster_identity.identity for grain in grains]


async def touch_all(cluster: Cluster, values: dict[str, int]) -> None:
    await asyncio.gather(*(cluster.grain(Chat, name).touch(at) for name, at in values.items()))


async def all_pages(search: Any, size: int) -> list[list[str]]:
    pages, cursor = [], None
    while True:
        page = await search.page(size, after=cursor)
        pages.append(names(page.items))
        if (cursor := page.next) is None:
            return pages
        assert re.fullmatch(r"[\w-]+", cursor, re.ASCII)


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 16])
async def test_pages_and_counts_match_model(shards, seed):
    chance, database = random.Random(seed), MemorySite().database
    values = {f"{number:03}": chance.randint(-20, 20) for number in range(450)}
    await open_storage(MemoryIdentityStorage(database, shards=shards), "chats")
    async with Cluster("chats", kinds=[Chat], lookup=DbIdentityLookup(MemoryIdentityStorage(database))) as cluster:
        await touch_all(cluster, values)

        for descending in (False, True):
            for low, high, size in [(-20, 21, 225), (-20, 21, 1000), (-5, 5, 7), (3, 4, 1), (5, -5, 10)]:
                matching = [name for name, at in values.items() if low <= at < high]
                expected = sorted(matching, key=lambda name: (values[name], name), reverse=descending)
                search = cluster.find(Chat, Chat.active >= low, Chat.active < high, descending=descending)

                pages = [expected[first : first + size] for first in range(0, len(expected), size)]
                assert await all_pages(search, size) == (pages or [[]])
                assert await search.count() == len(expected)
                assert names([chat async for chat in search]) == expected


async def test_cursor_is_portable_and_stable():
    async with cluster_of(kinds=[Chat], client=True) as site:
        await touch_all(site.client, {"a": 1, "b": 2, "c": 3, "d": 4})
        first = await site.members[0].find(Chat, Chat.active > 0, descending=True).page(2)
        await touch_all(site.client, {"e": 5})

        search = site.client.find(Chat, Chat.active > 0, descending=True)
        second = await search.page(2, after=first.next)

        assert (names(first.items), names(second.items), second.next) == (["d", "c"], ["b", "a"], None)
        assert (await search.count(), await site.client.find(Chat, limit=3).count()) == (5, 3)


async def test_bad_arguments_and_cursors_are_contained():
    async with Cluster("chats", kinds=[Chat]) as cluster:
        await touch_all(cluster, {"a": 1, "b": 2, "c": 3})
        search = cluster.find(Chat, Chat.active == 2)

        for cursor in ["?", "ä", "abcd", "a" * 1_000_000, 7, (await cluster.find(Chat).page(1)).next]:
            with pytest.raises(ValueError, match="expected the `next` cursor"):
                await search.page(5, after=cursor)
        for size in (0, 1001, "20"):
            with pytest.raises(ValueError, match="page: size"):
                await search.page(size)
        with pytest.raises(ValueError, match="remove limit="):
            await cluster.find(Chat, limit=2).page(1)
        for descending, entry in [(False, b"chat/active/\x00"), (True, b"chat/active/\xff\x00")]:
            search = cluster.find(Chat, Chat.active == 2, descending=descending)
            assert names((await search.page(5, after=urlsafe_b64encode(entry).decode())).items) == ["b"]


def test_sync_cluster_pages_and_counts():
    with SyncCluster("chats", kinds=[Chat]) as cluster:
        for at, name in enumerate("abc"):
            cluster.grain(Chat, name).touch(at)
        search = cluster.find(Chat, Chat.active >= 0, descending=True)

        first = search.page(2)

        assert first.items == [cluster.grain(Chat, "c"), cluster.grain(Chat, "b")]
        assert (names(search.page(2, after=first.next).items), search.count()) == (["a"], 3)
        assert names(search) == ["c", "b", "a"]


class EarlierStore:
    """A custom store with only the methods that 0.2.0 specified."""

    def __init__(self) -> None:
        store = MemoryStateStore()
        for name in dir(store):
            if not name.startswith("_") and not hasattr(PagedIndexStore, name):
                setattr(self, name, getattr(store, name))


async def test_legacy_store_supports_only_paging():
    cluster = Cluster("chats", kinds=[Chat])
    cluster.states = EarlierStore()
    assert isinstance(cluster.states, IndexedStore)
    async with cluster:
        await touch_all(cluster, {"a": 1, "b": 2, "c": 3})

        assert await all_pages(cluster.find(Chat), 2) == [["a", "b"], ["c"]]
        with pytest.raises(ConfigError, match="find_descending and count_entries"):
            await cluster.find(Chat, descending=True).page(2)
        with pytest.raises(ConfigError, match="find_descending and count_entries"):
            await cluster.find(Chat).count()


class ChatInMillis(Grain, kind="chat", listed=True, transactional=False):
    active = State(int, default=0, index=True, upgrade=lambda seconds: seconds * 1000)

    async def touch(self, at: int) -> None:
        await self.active.save(at)


def member_on(store: MemoryStateStore, cls: type[Grain]) -> Cluster:
    cluster = Cluster("chats", kinds=[cls])
    internals(cluster).own_states = store
    return cluster


async def test_changed_upgrade_rebuilds_index():
    store = MemoryStateStore()
    for cls, value in [(Chat, 2), (ChatInMillis, 2000), (Chat, 2)]:
        async with member_on(store, cls) as cluster:
            if not await cluster.find(cls).count():
                await touch_all(cluster, {"a": 1, "b": 2})

            assert names((await cluster.find(cls, cls.active == value).page(5)).items) == ["b"]


class ChatInMicros(Grain, kind="chat", listed=True, transactional=False):
    active = State(int, default=0, index=True, version=3, upgrade={1: lambda s: s * 1000, 2: lambda ms: ms * 1000})

    async def touch(self, at: int) -> None:
        await self.active.save(at)


def stall_builds(site: MemorySite) -> asyncio.Event:
    proceed = asyncio.Event()

    async def stall(verb: str) -> None:
        if verb == "complete":
            await proceed.wait()

    site.database.on_request = stall
    return proceed


@pytest.mark.parametrize(("before", "after"), [(Chat, ChatInMillis), (ChatInMillis, ChatInMicros)])
async def test_converted_index_fails_until_it_is_rebuilt(before, after, monkeypatch):
    site = MemorySite()
    async with cluster_of(1, kinds=[before], site=site) as members:
        old = members.members[0]
        await asyncio.gather(*(old.grain(before, f"old{at}").touch(at) for at in (1, 2)))
        assert await old.find(before, before.active > 0).count() == 2
        new = await members.add_member([after])
        await members.agreed()
        await asyncio.gather(*(new.grain(after, f"new{number}").touch(7) for number in range(20)))
        search = new.find(after, after.active == 2000)

        assert await old.find(before, before.active > 0).count() == 22
        with pytest.raises(ClusterStateError, match="were converted") as raised:
            await search.count()
        assert raised.value.retryable

        await members.leave(old)
        await members.agreed()
        proceed = stall_builds(site)
        with monkeypatch.context() as patch, pytest.raises(ClusterStateError, match="were converted"):
            patch.setattr(finder, "BUILD_WAIT_S", 0.1)
            await search.count()
        proceed.set()

        assert names((await search.page(5)).items) == ["old2"]


@dataclass
class Ticket:
    status: str = "open"
    cents: int = 5


def desk_with(**options: Any) -> Any:
    class Desk(Grain, transactional=True):
        data = State(Ticket, default=Ticket("new"), **options)
        by_status = StateIndex(data, "status")

        async def open(self) -> None:
            self.data.value = Ticket()

    return Desk


TO_CENTS = {"upgrade": lambda old: Ticket(old["status"], 100 * old["cents"])}


@pytest.mark.parametrize(("old_options", "new_options"), [({}, TO_CENTS), (TO_CENTS, {"version": 2})])
async def test_works_while_upgrade_of_other_fields_is_deployed(old_options, new_options, monkeypatch):
    site, before, after = MemorySite(), desk_with(**old_options), desk_with(**new_options)
    async with cluster_of(1, kinds=[before], site=site) as members:
        old = members.members[0]
        await asyncio.gather(*(old.grain(before, f"old {number}").open() for number in range(3)))
        old_search = old.find(before, before.by_status.where(status="open"))
        assert await old_search.count() == 3
        new = await members.add_member([after])
        await members.agreed()
        await asyncio.gather(*(new.grain(after, f"new {number}").open() for number in range(20)))
        search = new.find(after, after.by_status.where(status="open"))

        assert (await old_search.count(), await search.count()) == (23, 23)

        await members.leave(old)
        await members.agreed()
        proceed = stall_builds(site)
        monkeypatch.setattr(finder, "BUILD_WAIT_S", 0.05)
        assert await search.count() == 23
        proceed.set()


async def test_first_build_raises_retryable_error(monkeypatch):
    site = MemorySite()
    async with cluster_of(1, kinds=[Chat], site=site, client=True) as members:
        await touch_all(members.client, {"a": 1, "b": 2})
        proceed = stall_builds(site)

        with monkeypatch.context() as patch:
            patch.setattr(finder, "BUILD_WAIT_S", 0.01)
            for cluster in (members.members[0], members.client):
                with pytest.raises(ClusterStateError, match="the index is being built") as raised:
                    await cluster.find(Chat, Chat.active > 0).count()
                assert raised.value.retryable
        proceed.set()

        assert await members.client.find(Chat, Chat.active > 0).count() == 2


async def test_failed_upgrade_names_grain():
    class Broken(Grain, kind="chat", transactional=False):
        active = State(int, default=0, index=True, upgrade=lambda seconds: 1 // seconds)

    store = MemoryStateStore()
    async with member_on(store, Chat) as cluster:
        await touch_all(cluster, {"zero": 0})
    async with member_on(store, Broken) as cluster:
        with pytest.raises(ClusterStateError, match="chat/zero cannot be indexed"):
            await cluster.find(Broken, Broken.active > 0).count()


@pytest.mark.parametrize("stored", [{}, {"a": 1}])
async def test_second_loop_raises(stored):
    async with Cluster("chats", kinds=[Chat]) as cluster:
        await touch_all(cluster, stored)
        search = cluster.find(Chat, Chat.active > 0)
        assert names([chat async for chat in search]) == list(stored)

        with pytest.raises(ConfigError, match="Search again"):
            async for _ in search:
                pass
        assert await search.count() == len(stored)


@pytest.mark.parametrize("stored", [{}, {"a": 1, "b": 2}])
async def test_workers_share_a_search(stored):
    async def work():
        return [chat async for chat in search]

    async with Cluster("chats", kinds=[Chat]) as cluster:
        await touch_all(cluster, stored)
        search = cluster.find(Chat, Chat.active > 0)

        found = await asyncio.gather(*(work() for _ in range(4)))

        assert sorted(names(chat for part in found for chat in part)) == list(stored)
        with pytest.raises(ConfigError, match="Search again"):
            await work()


async def test_late_worker_finds_nothing_while_another_is_busy():
    async with Cluster("chats", kinds=[Chat]) as cluster:
        await touch_all(cluster, {"a": 1, "b": 2})
        search = cluster.find(Chat, Chat.active > 0)

        async for _ in search:
            others = [names([chat async for chat in search]) for _ in range(2)]

    assert others == [["b"], []]


async def test_chunked_read_terminates():
    async with Cluster("chats", kinds=[Chat]) as cluster:
        await touch_all(cluster, {"a": 1, "b": 2})
        search = cluster.find(Chat, Chat.active > 0)

        assert names([await anext(aiter(search))]) == ["a"]
        assert names([chat async for chat in search]) == ["b"]
        assert names([chat async for chat in search]) == []


@pytest.mark.parametrize(("size", "lengths"), [(2, [2, 1, 0]), (3, [3, 0, 0])])
def test_sync_batches_terminate(size, lengths):
    with SyncCluster("chats", kinds=[Chat]) as cluster:
        for name in "abc":
            cluster.grain(Chat, name).touch(1)
        search = cluster.find(Chat, Chat.active > 0)

        assert [len(list(islice(search, size))) for _ in lengths] == lengths


@pytest.mark.parametrize(
    "read",
    [list, lambda search: sorted(str(one) for one in search), lambda search: next(batched(search, 9, strict=False))],
)
def test_second_sync_loop_raises(read):
    with SyncCluster("chats", kinds=[Chat]) as cluster:
        cluster.grain(Chat, "a").touch(1)
        search = cluster.find(Chat, Chat.active > 0)
        assert len(read(search)) == 1

        with pytest.raises(ConfigError, match="Search again"):
            read(search)


@pytest.mark.parametrize(
    ("kind", "condition", "message"),
    [
        ("chat", "active", "is not a condition: expected STATE=VALUE"),
        ("chat", "title=a", "'title' has no index. States of Chat with an index: active"),
        ("room", "active=1", "does not host kind 'room'"),
    ],
)
async def test_invalid_operator_search_is_explained(kind, condition, message):
    async with Cluster("chats", kinds=[Chat]) as cluster:
        with pytest.raises(DbgrainsError, match=message):
            await find_typed(cluster, FindTyped(kind, [condition], count=10))
