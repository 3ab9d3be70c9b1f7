"""Conformance suite for `StateStore`. Subclass `StateStoreSuite`, and provide the `activate` fixture.

`activate()` starts an activation of the test's identity, newer than all earlier ones, and returns it with its store.
Each test uses a new identity.
"""

from collections.abc import Awaitable, Callable, Sequence

import pytest

from dbgrains.interfaces.capabilities import capability, flag_of
from dbgrains.interfaces.past_activation import PastActivation
from dbgrains.interfaces.state_store import (
    PAGE_BYTES,
    SCAN_MAX,
    UNNAMED,
    FencedContext,
    KeyRange,
    MapWrite,
    ReadableStore,
    SaveCode,
    SaveReply,
    StateStore,
    Write,
    is_last_page,
)

Activate = Callable[[], Awaitable[tuple[FencedContext, StateStore]]]

ALL = KeyRange()


def entries(**values: bytes | None) -> Write:
    """Build a write of these entries to the map `m`."""
    return Write(maps={"m": MapWrite({key.encode(): value for key, value in values.items()})})


@pytest.mark.asyncio  # works with any `asyncio_mode`
class StateStoreSuite:
    """The tests that every `StateStore` must pass."""

    ends_pages_by_bytes = False
    """True if `scan` limits pages by size in bytes. Without such a limit, large entries can cause timeouts."""

    async def test_a_record_is_empty_at_first(self, activate: Activate) -> None:
        activation, store = await activate()

        opened = await store.open(activation)

        assert (opened.version, dict(opened.values)) == (0, {})
        assert list(await store.read(activation, "m", [b"a"])) == [None]
        assert list(await store.scan(activation, "m", ALL, 10)) == []
        assert await store.count(activation, "m", ALL) == 0

    @pytest.mark.parametrize("value", [b"", b"\x00\xff\r\n|", b"x" * 100_000])
    async def test_the_next_activation_opens_what_was_written(self, activate: Activate, value: bytes) -> None:
        first, store = await activate()
        write = Write({"a": value, UNNAMED: value, "b": b"b"}, {"m": MapWrite({b"k": value})})
        assert await store.write(first, 0, write) == SaveReply(SaveCode.OK, version=1)

        second, store = await activate()
        opened = await store.open(second)

        assert (opened.version, dict(opened.values)) == (1, {"a": value, UNNAMED: value, "b": b"b"})
        assert opened.write_id == write.id
        assert list(await store.read(second, "m", [b"k", b"other"])) == [value, None]

    async def test_a_write_changes_what_it_names_and_nothing_else(self, activate: Activate) -> None:
        activation, store = await activate()
        await store.write(activation, 0, Write({"a": b"1", "b": b"1", UNNAMED: b"1"}))

        await store.write(activation, 1, Write({"a": b"2", UNNAMED: None}))

        assert dict((await store.open(activation)).values) == {"a": b"2", "b": b"1"}

    async def test_to_look_at_a_record_takes_it_from_nobody(self, activate: Activate) -> None:
        activation, store = await activate()
        if (readable := capability(store, ReadableStore)) is None:
            pytest.skip("only activations can read it")
        empty = await readable.look(activation)
        await store.open(activation)
        write = Write({"a": b"1", UNNAMED: b"2"})
        await store.write(activation, 0, write)
        newer, _ = await activate()

        seen = await readable.look(newer)

        assert (empty.version, dict(empty.values)) == (0, {})
        assert (seen.version, dict(seen.values), seen.write_id) == (1, {"a": b"1", UNNAMED: b"2"}, write.id)

    async def test_a_write_over_another_version_is_a_conflict(self, activate: Activate) -> None:
        activation, store = await activate()
        await store.write(activation, 0, Write({"a": b"1"}))
        await store.write(activation, 1, Write({"a": b"2"}))

        for version in (0, 1, 7):
            reply = await store.write(activation, version, Write({"a": b"3"}, entries(k=b"3").maps))
            assert reply == SaveReply(SaveCode.CONFLICT, version=2)
        assert dict((await store.open(activation)).values) == {"a": b"2"}
        assert await store.count(activation, "m", ALL) == 0

    async def test_a_repeated_write_is_one_write(self, activate: Activate) -> None:
        activation, store = await activate()
        write = Write({"a": b"1"}, {"m": MapWrite({b"k": b"1"})})

        first = await store.write(activation, 0, write)
        again = await store.write(activation, 0, write)

        assert first == again == SaveReply(SaveCode.OK, version=1)
        assert (await store.write(activation, 0, Write(write.values, write.maps))).code is SaveCode.CONFLICT

    async def test_an_empty_write_shuts_out_those_before_it(self, activate: Activate) -> None:
        activation, store = await activate()

        assert await store.write(activation, 0, Write()) == SaveReply(SaveCode.OK, version=1)

        assert await store.write(activation, 0, Write({"a": b"late"})) == SaveReply(SaveCode.CONFLICT, version=1)
        assert dict((await store.open(activation)).values) == {}

    async def test_no_activation_writes_after_a_newer_one_has_opened(self, activate: Activate) -> None:
        old, old_store = await activate()
        await old_store.write(old, 0, Write({"a": b"old"}))
        new, new_store = await activate()
        await new_store.open(new)

        reply = await old_store.write(old, 1, Write({"a": b"late"}))

        assert reply.code is SaveCode.FENCED
        assert await new_store.write(new, 1, Write({"b": b"new"})) == SaveReply(SaveCode.OK, version=2)
        assert (await old_store.write(old, 2, Write({"a": b"late"}))).code is SaveCode.FENCED
        assert dict((await new_store.open(new)).values) == {"a": b"old", "b": b"new"}

    async def test_a_forgotten_grain_leaves_nothing_and_begins_anew(self, activate: Activate) -> None:
        first, store = await activate()
        if not flag_of(store, "forgets_grains"):
            pytest.skip("the store cannot delete grains")
        maps = {name: MapWrite({b"k": b"v"}) for name in ("m", "undeclared")}
        await store.write(first, 0, Write({"a": b"1", UNNAMED: b"2"}, maps))
        forgets = Write(maps={"m": MapWrite(clears=True)}, forgets=True)

        over_another_version = await store.write(first, 7, forgets)
        reply = await store.write(first, 1, forgets)

        assert over_another_version == SaveReply(SaveCode.CONFLICT, version=1)
        assert reply == SaveReply(SaveCode.OK)
        for write in (Write({"a": b"late"}), Write(forgets=True), Write()):
            assert (await store.write(first, 0, write)).code is SaveCode.FENCED
        second, store = await activate()
        opened = await store.open(second)
        assert (opened.version, dict(opened.values)) == (0, {})
        assert [await store.count(second, name, ALL) for name in maps] == [0, 0]
        assert await store.write(second, 0, Write({"a": b"new"})) == SaveReply(SaveCode.OK, version=1)
        assert dict((await store.open(second)).values) == {"a": b"new"}

    async def test_no_older_activation_writes_to_a_forgotten_grain(self, activate: Activate) -> None:
        old, old_store = await activate()
        await old_store.open(old)
        new, new_store = await activate()
        if not flag_of(new_store, "forgets_grains"):
            pytest.skip("the store cannot delete grains")
        await new_store.open(new)
        assert (await new_store.write(new, 0, Write(forgets=True))).code is SaveCode.OK

        for write in (Write({"a": b"late"}), Write(maps=entries(k=b"late").maps), Write(forgets=True)):
            assert (await old_store.write(old, 0, write)).code is SaveCode.FENCED

        newest, store = await activate()
        assert dict((await store.open(newest)).values) == {}

    async def test_a_past_activation_deletes_nothing_that_a_newer_one_uses(self, activate: Activate) -> None:
        old, store = await activate()
        if not flag_of(store, "_forgets_inactive_grains"):
            pytest.skip("only activations can delete grains")
        await store.write(old, 0, Write({"a": b"old"}))
        past = PastActivation(old.cluster_identity, old.token, old.system)
        new, store = await activate()
        await store.open(new)

        assert (await store.write(past, 1, Write(forgets=True))).code is SaveCode.FENCED

        assert await store.write(new, 1, Write({"b": b"new"})) == SaveReply(SaveCode.OK, version=2)
        assert (await store.write(past, 2, Write(forgets=True))).code is SaveCode.FENCED
        assert dict((await store.open(new)).values) == {"a": b"old", "b": b"new"}

    async def test_entries_come_in_the_order_of_their_keys(self, activate: Activate) -> None:
        activation, store = await activate()
        keys = [b"", b"\x00", b"a", b"ab", b"b", b"\xff", b"\xff\x00"]
        await store.write(activation, 0, Write(maps={"m": MapWrite({key: b"=" + key for key in reversed(keys)})}))

        async def scanned(key_range: KeyRange, count: int = 10, *, backwards: bool = False) -> list[bytes]:
            found = await store.scan(activation, "m", key_range, count, backwards=backwards)
            assert all(value == b"=" + key for key, value in found)
            assert backwards or count < 10 or await store.count(activation, "m", key_range) == len(found)
            return [key for key, _ in found]

        assert await scanned(ALL) == keys
        assert await scanned(ALL, 2) == keys[:2]
        assert await scanned(ALL, 2, backwards=True) == [b"\xff\x00", b"\xff"]
        assert await scanned(KeyRange(b"a", b"b")) == [b"a", b"ab"]
        assert await scanned(KeyRange(b"a", b"b"), 1, backwards=True) == [b"ab"]
        assert await scanned(KeyRange(until=b"")) == await scanned(KeyRange(until=b""), backwards=True) == []
        assert await scanned(KeyRange(b"aa")) == [b"ab", b"b", b"\xff", b"\xff\x00"]
        assert await scanned(KeyRange(b"", b"a")) == [b"", b"\x00"]
        assert await scanned(KeyRange(b"b", b"a")) == []

    async def test_entries_are_replaced_removed_and_counted(self, activate: Activate) -> None:
        activation, store = await activate()
        await store.write(activation, 0, entries(a=b"1", b=b"1", c=b"1"))
        await store.write(activation, 1, entries(a=b"2", b=None, x=None))

        assert list(await store.scan(activation, "m", ALL, 10)) == [(b"a", b"2"), (b"c", b"1")]
        assert await store.count(activation, "m", ALL) == 2
        assert await store.count(activation, "other", ALL) == 0

    async def test_a_map_is_cleared_and_filled_in_one_write(self, activate: Activate) -> None:
        activation, store = await activate()
        await store.write(activation, 0, entries(a=b"1", b=b"1"))

        await store.write(activation, 1, Write(maps={"m": MapWrite({b"c": b"2"}, clears=True)}))
        assert list(await store.scan(activation, "m", ALL, 10)) == [(b"c", b"2")]

        await store.write(activation, 2, Write(maps={"m": MapWrite(clears=True)}))
        assert await store.count(activation, "m", ALL) == 0

    async def test_old_entries_are_dropped_a_thousand_at_a_time(self, activate: Activate) -> None:
        activation, store = await activate()
        keys = [number.to_bytes(2, "big") for number in range(SCAN_MAX + 5)]
        await store.write(activation, 0, Write(maps={"m": MapWrite(dict.fromkeys(keys, b""))}))

        for version, left in ((1, 5), (2, 1)):
            await store.write(activation, version, Write(maps={"m": MapWrite(drops_before=keys[-1])}))
            assert await store.count(activation, "m", ALL) == left
        assert list(await store.read(activation, "m", keys[-2:])) == [None, b""]

    async def test_more_old_entries_are_dropped_than_come(self, activate: Activate) -> None:
        """A write with `drops_before` removes up to `SCAN_MAX` more entries than it adds, so that a backlog shrinks."""
        activation, store = await activate()
        keys = [number.to_bytes(2, "big") for number in range(3 * SCAN_MAX)]
        for version, first in ((0, 0), (1, SCAN_MAX)):
            old = dict.fromkeys(keys[first : first + SCAN_MAX], b"")
            await store.write(activation, version, Write(maps={"m": MapWrite(old)}))

        new = dict.fromkeys(keys[2 * SCAN_MAX :], b"")
        await store.write(activation, 2, Write(maps={"m": MapWrite(new, drops_before=keys[2 * SCAN_MAX])}))

        assert await store.count(activation, "m", ALL) == SCAN_MAX

    async def test_a_page_of_large_entries_ends_with_its_bytes(self, activate: Activate) -> None:
        activation, store = await activate()
        keys = [bytes([number]) for number in range(7)]
        value = b"x" * (PAGE_BYTES // 3)  # three are just below the limit, so a page ends with the fourth
        for version, key in enumerate(keys):
            await store.write(activation, version, Write(maps={"m": MapWrite({key: value})}))

        for backwards in (False, True):
            rest = ALL
            pages: list[Sequence[tuple[bytes, bytes]]] = []
            while not pages or not is_last_page(pages[-1], 10):
                pages.append(await store.scan(activation, "m", rest, 10, backwards=backwards))
                if pages[-1]:
                    last = pages[-1][-1][0]
                    rest = KeyRange(until=last) if backwards else KeyRange(last + b"\x00")
            found = [key for page in pages for key, _ in page]
            assert found == (keys[::-1] if backwards else keys)
            assert not self.ends_pages_by_bytes or max(map(len, pages)) == 4

        # `read` may also stop at the size limit, but must return at least one value.
        values = await store.read(activation, "m", [b"none", *keys])
        assert values[0] is None
        assert len(values) > 1
        assert set(values[1:]) == {value}
