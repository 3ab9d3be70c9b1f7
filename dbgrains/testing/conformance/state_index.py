"""Conformance suite for `IndexedStore`. Subclass `IndexedStoreSuite`, and provide the `activate` fixture.

`activate(identity)` starts an activation of that grain, newer than all earlier ones, and returns it with its store.
Each test starts with an empty store.
"""

import random
from collections.abc import Awaitable, Callable

import pytest

from dbgrains.interfaces.capabilities import capability, flag_of
from dbgrains.interfaces.state_index import Index, IndexedStore, IndexWrite, PagedIndexStore, entry_of, identity_in
from dbgrains.interfaces.state_store import FencedContext, KeyRange, SaveCode, StateStore, Write
from dbgrains.model.identity import ClusterIdentity, key_form

Activate = Callable[[ClusterIdentity], Awaitable[tuple[FencedContext, StateStore]]]

KIND = "order"

BY_A, BY_B = Index(KIND, "a", "v1_a"), Index(KIND, "b", "v1_b")

BOTH = "~v1_a~v1_b"

VALUES = [b"", b"a", b"a\x00\xff", b"a\x00\xffb", b"a\x01", b"b", b"\xff\xff"]


def all_of(index: Index) -> KeyRange:
    return KeyRange(index.beginning, index.end)


def grain(name: str, kind: str = KIND) -> ClusterIdentity:
    return ClusterIdentity(kind, name)


def indexed(versions: str = BOTH, **values: bytes | None) -> Write:
    return Write({"a": b"x"}, index=IndexWrite(versions, values))


def _with_indexes(store: StateStore) -> IndexedStore:
    found = capability(store, IndexedStore)
    assert found is not None, f"{store!r} lacks a method of IndexedStore"
    return found


async def looked_at(store: IndexedStore, versions: str = BOTH) -> tuple[int, list[str]]:
    """Return the number of records scanned, and the identities that are missing from an index."""
    parts = [part async for part in store.not_indexed(KIND, versions)]
    return sum(count for count, _ in parts), sorted({name for _, names in parts for name in names})


@pytest.mark.asyncio  # works with any `asyncio_mode`
class IndexedStoreSuite:
    """The tests that every `IndexedStore` must pass."""

    async def open_store(self, activate: Activate) -> IndexedStore:
        """Return a store whose indexes are complete."""
        activation, its_store = await activate(grain("none", "other"))
        store = _with_indexes(its_store)
        assert await store.complete(KIND, {"a": BY_A.version, "b": BY_B.version}, [activation.system.id]) == ""
        return store

    async def test_nothing_is_found_until_an_index_is_complete(self, activate: Activate) -> None:
        activation, its_store = await activate(grain("x"))
        store = _with_indexes(its_store)
        await its_store.write(activation, 0, indexed(a=b"1"))

        assert await store.find(BY_A, all_of(BY_A), 10) is None
        await store.complete(KIND, {"a": BY_A.version}, [activation.system.id])

        assert list(await store.find(BY_A, all_of(BY_A), 10) or ()) == [entry_of("order/x", "a", b"1")]
        assert await store.find(Index(KIND, "a", "v2_a"), all_of(BY_A), 10) is None
        assert await store.find(BY_B, all_of(BY_B), 10) is None

    async def test_an_index_changes_with_the_write_and_only_then(self, activate: Activate) -> None:
        store = await self.open_store(activate)
        old, old_store = await activate(grain("x y"))

        async def found() -> list[bytes]:
            return [
                *(await store.find(BY_A, all_of(BY_A), 10) or ()),
                *(await store.find(BY_B, all_of(BY_B), 10) or ()),
            ]

        first = indexed(a=b"1", b=b"2")
        assert (await old_store.write(old, 0, first)).code is SaveCode.OK
        assert await found() == [entry_of("order/x%20y", "a", b"1"), entry_of("order/x%20y", "b", b"2")]
        assert (await old_store.write(old, 0, first)).code is SaveCode.OK  # a retry
        assert (await old_store.write(old, 0, indexed(a=b"9"))).code is SaveCode.CONFLICT
        await old_store.write(old, 1, indexed(a=b"3", b=None))
        assert await found() == [entry_of("order/x%20y", "a", b"3")]
        new, new_store = await activate(grain("x y"))
        await new_store.open(new)
        assert (await old_store.write(old, 2, indexed(a=b"9"))).code is SaveCode.FENCED
        assert await found() == [entry_of("order/x%20y", "a", b"3")]

    async def test_records_are_missing_that_another_program_has_written(self, activate: Activate) -> None:
        store = await self.open_store(activate)
        for name, write in [("with", indexed()), ("without", Write({"a": b"x"})), ("half", indexed("~v1_a"))]:
            activation, its_store = await activate(grain(name))
            await its_store.write(activation, 0, write)

        assert await looked_at(store) == (3, ["half", "without"])
        assert await looked_at(store, "~v1_a") == (3, ["without"])

    async def test_an_index_is_incomplete_once_a_program_without_it_comes(self, activate: Activate) -> None:
        store = await self.open_store(activate)
        activation, its_store = await activate(grain("x"))

        await _with_indexes(its_store).keep_indexes(activation, BOTH)
        assert await store.find(BY_A, all_of(BY_A), 1) == []
        await _with_indexes(its_store).keep_indexes(activation, "~v1_a~v2_b")

        assert await store.find(BY_A, all_of(BY_A), 1) == []
        assert await store.find(BY_B, all_of(BY_B), 1) is None

    async def test_a_record_is_added_to_an_index_unless_it_has_just_been_written(self, activate: Activate) -> None:
        """Indexing an existing record requires its current version, and changes neither that nor its write ID."""
        store = await self.open_store(activate)
        activation, its_store = await activate(grain("x"))
        write = Write({"a": b"x"})
        await its_store.write(activation, 0, write)  # from version 0 to 1

        assert not await store.add_to_indexes(activation, 0, IndexWrite(BOTH, {"a": b"late"}))
        assert await store.add_to_indexes(activation, 1, IndexWrite(BOTH, {"a": b"1", "b": None}))

        assert await store.find(BY_A, all_of(BY_A), 10) == [entry_of("order/x", "a", b"1")]
        assert await looked_at(store) == (1, [])  # one record was scanned, and none lacks an index
        assert (await its_store.write(activation, 0, write)).code is SaveCode.OK  # a retry after a lost reply
        opened = await its_store.open(activation)
        assert (opened.version, opened.write_id, opened.index_versions) == (1, write.id, BOTH)

    async def test_a_grain_that_was_forgotten_is_in_no_index(self, activate: Activate) -> None:
        store = await self.open_store(activate)
        activation, its_store = await activate(grain("x"))
        if not flag_of(its_store, "forgets_grains"):
            pytest.skip("the store cannot delete grains")
        await its_store.write(activation, 0, indexed(a=b"1", b=b"2"))
        other, its_store = await activate(grain("y"))
        await its_store.write(other, 0, indexed(a=b"1"))

        assert (await its_store.write(activation, 1, Write(forgets=True))).code is SaveCode.OK

        assert await store.find(BY_A, all_of(BY_A), 10) == [entry_of("order/y", "a", b"1")]
        assert await store.find(BY_B, all_of(BY_B), 10) == []

    async def test_a_range_is_read_in_descending_order_and_counted(self, activate: Activate) -> None:
        store = capability(await self.open_store(activate), PagedIndexStore)
        if store is None:
            pytest.skip("it lacks the optional methods of PagedIndexStore")
        entries = []
        for number in range(30):
            activation, its_store = await activate(grain(str(number)))
            value = VALUES[number % len(VALUES)]
            await its_store.write(activation, 0, indexed(a=value, b=value))
            entries.append(entry_of(f"{KIND}/{number}", "a", value))
        entries.sort()

        for first, until in [(0, 29), (3, 20), (7, 7), (20, 3)]:
            some, expected = KeyRange(entries[first], entries[until]), entries[first:until][::-1]
            assert await store.count_entries(BY_A, some) == len(expected)
            assert list(await store.find_descending(BY_A, some, 10) or ()) == expected[:10]
        assert await store.count_entries(BY_A, all_of(BY_A)) == len(entries)
        incomplete = Index(KIND, "a", "v2_a")
        assert await store.count_entries(incomplete, all_of(BY_A)) is None
        assert await store.find_descending(incomplete, all_of(BY_A), 10) is None

    @pytest.mark.parametrize("seed", range(3))
    async def test_any_writes_leave_the_entries_that_a_sorted_list_has(self, activate: Activate, seed: int) -> None:
        """After random writes, a full read, a paged read and a range read of each index must match a dict."""
        chance = random.Random(seed)
        store = await self.open_store(activate)
        names = [f"{number}/ä" for number in range(12)]
        activations = {name: await activate(grain(name)) for name in names}
        versions, model = dict.fromkeys(names, 0), dict[str, dict[str, bytes]]()

        for _ in range(60):
            name = chance.choice(names)
            changes = {
                index: chance.choice([*VALUES, None]) for index in chance.sample(["a", "b"], chance.randint(0, 2))
            }
            activation, its_store = activations[name]
            write = Write({"a": b"x"}, index=IndexWrite(BOTH, changes))
            await its_store.write(activation, versions[name], write)
            versions[name] += 1
            kept = model.get(name, {}) | changes
            model[name] = {index: value for index, value in kept.items() if value is not None}

        for index in (BY_A, BY_B):
            expected = sorted(
                entry_of(key_form(KIND, name), index.name, held[index.name])
                for name, held in model.items()
                if index.name in held
            )
            assert list(await store.find(index, all_of(index), 100) or ()) == expected
            pages, first = list[bytes](), index.beginning
            while page := await store.find(index, KeyRange(first, index.end), 5):
                pages += page
                first = page[-1] + b"\x00"
            assert pages == expected
            first, until = sorted(index.beginning + chance.choice(VALUES) for _ in range(2))
            assert list(await store.find(index, KeyRange(first, until), 100) or ()) == [
                entry for entry in expected if first <= entry < until
            ]
        # Each entry contains its grain's encoded identity. `[1:]` drops the slash after the empty kind.
        assert {identity_in(entry) for entry in expected} <= {key_form("", name)[1:] for name in names}
