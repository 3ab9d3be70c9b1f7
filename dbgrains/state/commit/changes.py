"""Changes: the content of one write, collected from a single save or from a whole block.

`to_write` builds the request for the store. `apply_to_memory` follows once that write is known to be applied.
"""

from collections.abc import Awaitable, Callable, Collection, Container, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, Protocol

import msgspec

from dbgrains.interfaces.state_index import IndexWrite
from dbgrains.interfaces.state_store import (
    BUCKETS,
    KEYS,
    KEYS_ONLY,
    MapWrite,
    ReminderWrite,
    SaveReply,
    Write,
    are_of_keys,
)
from dbgrains.jobs.queue.rules import Plan
from dbgrains.pubsub.rules import Position
from dbgrains.state.commit.changed_keys import ChangedKeys
from dbgrains.state.commit.value_in_memory import SaveKind, ValueSave
from dbgrains.state.encoding.value_encoding import Encoded


class AppendableList(Protocol):
    """A list whose new items get their keys only when they are written, after the items that are stored by then."""

    def _write_for(self, change: ListChange) -> MapWrite:
        """The write for `change`."""

    def _apply(self, change: ListChange) -> None:
        """Apply a written `change` to memory."""


@dataclass(slots=True)
class ListChange:
    """Items to append to one list, and the encoded `payloads` of those items."""

    of: AppendableList
    items: list[Any] = field(default_factory=list)
    payloads: list[bytes] = field(default_factory=list)
    clears: bool = False
    """True if all earlier items are removed."""

    def add(self, later: ListChange) -> None:
        if later.clears:
            self.items, self.payloads, self.clears = later.items, later.payloads, True
        else:
            self.items += later.items
            self.payloads += later.payloads


class MapChange:
    """A `MapWrite` into which later changes of the same map can be merged."""

    __slots__ = ("_keys", "clears", "drops_before", "entries")

    def __init__(self, write: MapWrite) -> None:
        self.entries = dict(write.entries)
        self.clears = write.clears
        self.drops_before = write.drops_before
        self._keys: ChangedKeys | None = None

    @property
    def keys(self) -> ChangedKeys:
        if self._keys is None:
            self._keys = ChangedKeys(self.entries)
        return self._keys

    def add(self, later: MapChange) -> None:
        if later.clears:
            self.entries, self.clears, self._keys = later.entries, True, None
        else:
            self.entries |= later.entries
            if self._keys is not None:
                self._keys.add(later.entries)


class HandledCall(NamedTuple):
    """A call of `on_receive` for a topic message, which a write records as handled."""

    record_name: str
    position: Position
    call_number: int


class Changes:
    """Changes to one grain's values, maps, lists and reminders, which are stored in one atomic write. Each save creates
    such an object, and a transaction merges them. For the same value or entry, the later change wins.
    """

    __slots__ = (
        "_callbacks", "done_calls", "external", "forgets", "handled", "included", "index", "is_commit",
        "keeps_reminders", "lists", "maps", "prepare", "reminders", "saves", "send", "size", "values",
    )  # fmt: skip

    def __init__(
        self,
        *,
        values: Mapping[str, bytes | None] | None = None,
        maps: Mapping[str, MapWrite] | None = None,
        lists: Mapping[str, ListChange] | None = None,
        reminders: Mapping[str, ReminderWrite] | None = None,
        index: Mapping[str, bytes | None] | None = None,
        saves: Iterable[ValueSave[Any]] = (),
        forgets: bool = False,
        is_commit: bool = False,
        saved: Callable[[], None] | None = None,
    ) -> None:
        """The mappings are by name, and a None in them deletes. `saved` is called once the changes are stored."""
        self.values = {**values} if values else {}
        self.maps: dict[str, MapChange] = {}
        self.lists = {**lists} if lists else {}
        self.reminders = {**reminders} if reminders else {}
        self.index = {**index} if index else {}
        self.saves = list(saves)
        """The saves that `values` come from. They update the grain's objects after the write."""
        self.forgets = forgets
        """True if the write deletes the grain's stored data, for `Grain.forget`."""
        self.keeps_reminders = False
        """With `forgets`: see `Write._keeps_reminders`. A transaction never has this."""
        self.is_commit = is_commit
        """True for the changes of a transaction, and False for a plain save."""
        self.done_calls: Sequence[tuple[str, str]] = ()
        """The jobs to delete together with the grain, as (sender, number)."""
        self.external: list[Callable[[], Awaitable[None]]] = []
        """Changes in other databases, which a block makes just before its write. They cannot be rolled back."""
        self.prepare: Callable[[], Awaitable[None]] | None = None
        """Adds the changes that depend on what is stored, once a plain save has the write lock."""
        self.send: Callable[[Write], Awaitable[SaveReply]] | None = None
        """In a transaction across grains, this takes the write, which must never reach the store alone. It raises
        TransactionAbortedError if the write is certainly not applied."""
        self.handled: list[HandledCall] = []
        self.included: Collection[str] = ()
        """The keys in `values` that `include` has added."""
        self._callbacks = [] if saved is None else [saved]
        self.size = len(self.values) + len(self.reminders) + int(forgets)
        """The number of changes that were requested, including those that later ones have replaced."""
        if maps:
            for name, map_write in maps.items():
                self.maps[name] = MapChange(map_write)
                self.size += len(map_write.entries) + int(map_write.clears)
        if lists:
            for list_change in lists.values():
                self.size += len(list_change.payloads) + int(list_change.clears)

    # --- merging ------------------------------------------------------------------------------------------

    def add(self, later: Changes) -> None:
        """Merge `later` into these changes. Its parts are not copied, so the caller must not change it afterwards."""
        if later.forgets:  # the grain is deleted, so what was saved before must not be stored
            self._drop_grain_data()
            self.forgets, self.done_calls = True, later.done_calls
        self.values |= later.values
        self.index |= later.index
        if later.maps:
            _merge_by_name(self.maps, later.maps)
        if later.lists:
            _merge_by_name(self.lists, later.lists)
        if later.reminders:
            self._merge_reminders(later.reminders)
        self.saves += later.saves
        self.handled += later.handled
        self.external += later.external
        self._callbacks += later._callbacks
        self.size += later.size

    def copy(self) -> Changes:
        """A copy that later changes do not affect."""
        copied = Changes(
            values=self.values, reminders=self.reminders, index=self.index, saves=self.saves, is_commit=self.is_commit
        )
        for name, map_change in self.maps.items():
            copied.maps[name] = MapChange(MapWrite(map_change.entries, map_change.drops_before, map_change.clears))
        for name, change in self.lists.items():
            copied.lists[name] = ListChange(change.of, change.items.copy(), change.payloads.copy(), change.clears)
        copied.forgets, copied.done_calls, copied.included = self.forgets, self.done_calls, self.included
        copied.handled, copied.external = self.handled.copy(), self.external.copy()
        copied._callbacks, copied.size = self._callbacks.copy(), self.size
        return copied

    @property
    def has_only_keys(self) -> bool:
        """True if these changes store or sweep idempotency keys, and do nothing else."""
        if self.forgets or not (self.values or self.maps):
            return False
        return are_of_keys(self.values, [*self.maps, *self.lists, *self.reminders])

    def added_bytes(self) -> int:
        """The size of the map entries, list items, reminders and jobs."""
        size = sum(len(change.plan) for change in self.reminders.values()) if self.reminders else 0
        for map_change in self.maps.values():
            size += sum(map(len, filter(None, map_change.entries.values())))
        for list_change in self.lists.values():
            size += sum(map(len, list_change.payloads))
        return size

    def include(self, pending: Changes) -> None:
        """Add the pending values of `save_later`. They stay pending if the write fails, and are not rolled back."""
        self.included = pending.values.keys()
        self.saves = list(self.saves)  # the caller keeps the original list, for its rollback
        self.add(pending)

    def will_replace(self, value: object) -> bool:
        return any(save.of is value and save.will_replace for save in self.saves)

    def _merge_reminders(self, later: Mapping[str, ReminderWrite]) -> None:
        for name, change in later.items():
            expected_version = self.reminders[name].before if name in self.reminders else None
            # An earlier change's version check must survive, because it rejects a duplicate call of the reminder.
            self.reminders[name] = change if expected_version is None else replace(change, before=expected_version)

    def _drop_grain_data(self) -> None:
        """Drop the changes that would store data for the grain.

        Jobs stay, so that a grain can announce its deletion. Removals of reminders and jobs stay too, because
        the commit may depend on their version checks.
        """
        self.values, self.maps, self.lists, self.saves, self.index = {}, {}, {}, [], {}
        self.reminders = {
            name: change for name, change in self.reminders.items() if _is_removal(change) or stores_job(change)
        }

    def on_saved(self, callback: Callable[[], None]) -> None:
        self._callbacks.append(callback)

    # --- writing ------------------------------------------------------------------------------------------

    async def apply_external(self) -> None:
        for change in self.external:
            await change()

    def to_write(self, index: IndexWrite | None) -> Write:
        """Build the request for the store, after dropping the saves that a newer save has made obsolete.

        `index` has the search index entries that are not stored for the grain yet, and is None if its class has no
        index. The request includes them, except where these changes have a newer entry.
        """
        for save in self.saves:
            if save.kind is SaveKind.MUTATION:  # only then can a concurrent call have saved the same change
                self._drop_overtaken_saves()
                break

        maps: dict[str, MapWrite] = {}
        if self.maps or self.lists:
            for name, map_change in self.maps.items():
                maps[name] = MapWrite(map_change.entries, map_change.drops_before, map_change.clears)
            for name, list_change in self.lists.items():  # a list is stored as a map from position to item
                maps[name] = list_change.of._write_for(list_change)

        if self.forgets:
            return self._to_deletion(maps)
        if index is not None and self.index:
            index = IndexWrite(index.versions, {**index.values, **self.index})
        return Write(self.values, maps, self.reminders, index=index)

    def _to_deletion(self, maps: Mapping[str, MapWrite]) -> Write:
        """A deletion that lists buckets of idempotency keys leaves a record with only those keys."""
        keeps_keys = self.values.get(BUCKETS) is not None
        values = {name: value for name, value in self.values.items() if name.startswith(BUCKETS)}
        return Write(
            {**values, KEYS_ONLY: b""} if keeps_keys else {},
            maps,
            self.reminders,
            forgets=True,
            done_calls=self.done_calls,
            _keeps_reminders=self.keeps_reminders,
            _keeps_keys=keeps_keys,
        )

    def _drop_overtaken_saves(self) -> None:
        """Drop each save that would overwrite a newer state of the same mutated object.

        A save encodes its value immediately, but a later one may be written first. Suppose that save 1
        encodes [a], and save 2 then encodes the same list as [a, b]. Writing save 1 after save 2 would lose b.
        """
        for save in self.saves:
            if save.is_overtaken:  # write neither this value nor its index entries
                del self.values[save.of.storage_key]
                self.index = {name: key for name, key in self.index.items() if name not in save.index}
        self.saves = [save for save in self.saves if not save.is_overtaken]

    def additions(self) -> set[object]:
        """Return the list appends and new jobs, which would exist twice if these changes were repeated.

        Each is identified by its content, so that `LostReplyGuard` can recognize a repetition in a later write.
        """
        additions: set[object] = {change.asked for change in self.reminders.values() if stores_job(change)}
        for name, list_change in self.lists.items():
            if list_change.payloads and not list_change.clears:  # replacing a whole list is safe to repeat
                additions.add((name, *list_change.payloads))
        return additions

    def apply_to_memory(self) -> None:
        """Update the grain's values and lists, after the store has applied the changes. Maps are not cached."""
        for save in self.saves:
            save.of.apply_save(save)
        for change in self.lists.values():
            change.of._apply(change)
        for callback in self._callbacks:
            callback()


def changes_for[T](save: ValueSave[T], encoded: Encoded) -> Changes:
    """Attach the encoded value to `save`, and return the changes that write it with any unstored metadata."""
    memory = save.of
    save.payload, save.index = encoded.payload, encoded.index_keys
    values = {memory.storage_key: save.payload}
    if not memory.metadata:
        return Changes(values=values, index=save.index, saves=[save])
    return Changes(
        values={**values, **memory.metadata}, index=save.index, saves=[save], saved=memory.record_metadata_saved
    )


def _merge_by_name[C: (MapChange, ListChange)](earlier: dict[str, C], later: dict[str, C]) -> None:
    for name, change in later.items():
        if name in earlier:
            earlier[name].add(change)
        else:
            earlier[name] = change


def stores_job(change: ReminderWrite) -> bool:
    """True if `change` stores a job. False if it stores a reminder, or removes an entry of either kind."""
    return not _is_removal(change) and msgspec.json.decode(change.plan, type=Plan).call is not None


def _is_removal(change: ReminderWrite) -> bool:
    return change.at_us is None


def is_retry_of(earlier: Write, later: Write) -> bool:
    """True if `later` requests the same changes as `earlier`.

    Reminders and jobs are compared by their arguments, because a retry gives them a new time and number. What a
    deletion leaves of the idempotency keys is not compared, because it depends on the time too.
    """

    def requested(write: Write) -> tuple[object, ...]:
        reminders = {name: change.asked or (name, change) for name, change in write.reminders.items()}
        if write.forgets:
            return ([change for name, change in reminders.items() if name != KEYS],)
        return write.values, write.maps, list(reminders.values())

    return requested(earlier) == requested(later)


def partially_overwrites(earlier: Write, later: Write, lists: Container[str] = ()) -> bool:
    """True if `later` replaces some of what `earlier` wrote, but not all.

    For example, `earlier` moves money from `checking` to `savings`, and `later` sets only `checking`. If `later` was
    computed without seeing `earlier`, it would undo half of the transfer. `lists` are the lists that `later`
    changes: dropping their oldest items replaces nothing.
    """
    if later.forgets:  # deleting the grain replaces everything
        return False
    # One boolean for each thing that `earlier` wrote: whether `later` replaces it.
    replaced = [name in later.values for name in earlier.values if not is_metadata(name)]
    replaced += [name in later.reminders for name in earlier.reminders]
    for name, earlier_map in earlier.maps.items():
        later_map = later.maps.get(name) or MapWrite()
        overwritten = () if name in lists else later_map.entries
        replaced += [later_map.clears or key in overwritten for key in earlier_map.entries]
        if earlier_map.clears:
            replaced.append(later_map.clears)
    return any(replaced) and not all(replaced)


def is_metadata(name: str) -> bool:
    """True for an internal value that only describes other data, such as "@dbgrains.keys".

    A deduplication record, such as "@topic orders", is not metadata: it must not outlive the changes of its message.
    """
    return name.startswith("@") and " " not in name
