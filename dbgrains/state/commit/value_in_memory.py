"""ValueInMemory: the in-memory side of a state value, and how plain saves and rollbacks change it.

A `State` follows these rules:

* A save writes the value as it is when `save` is called. Mutations during the write stay in memory for the next save.
* `save(other)` makes `other` the value only once the write is applied.
* After a failed save, the method still sees its changes. Before the next turn the value is rolled back to the stored
  one, unless a later save that includes the same mutation is in flight or has succeeded.
* While a `save_later` is pending, nothing is rolled back: that would also discard the changes of earlier calls.
* Fields that only newer versions of the value's class have stay stored.
* If a write in doubt turns out to be applied, it is treated as a successful save from then on.

Start with `start_save`, then `apply_save` and `roll_back`. `value_save` has the kinds of saves, and their numbers.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum, auto
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Generic, NamedTuple, TypeVar
from uuid import UUID

import msgspec

from dbgrains.core.activation.turns.open_transaction import OPEN_TRANSACTION
from dbgrains.core.activation.turns.turn import CURRENT_TURN, method_turn
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import StateError
from dbgrains.state.commit.changes import Changes
from dbgrains.state.commit.object_graph import Links
from dbgrains.state.commit.value_save import SaveHistory, SaveKind, ValidForm, ValueSave

if TYPE_CHECKING:
    from dbgrains.state.commit.draft import Draft
    from dbgrains.state.encoding.versioned import VersionedCodec
    from dbgrains.state.search.fields import FieldsCodec
    from dbgrains.state.search.index import IndexCodec
    from dbgrains.state.session import StateSession

T = TypeVar("T")

UNCHANGED: Final[Any] = object()
"""The default argument of `save`: the current value, with its mutations."""


NO_OBJECT: Final = object()
"""No object is recorded. None cannot mean that, because it is a valid value."""

_IMMUTABLE: Final = (int, str, type(None), float, bytes, Enum, date, time, timedelta, Decimal, UUID)

NO_METADATA: Final[Mapping[str, bytes]] = MappingProxyType({})

_NO_KEYS: Final[Mapping[str, bytes | None]] = MappingProxyType({})


class Encoded(NamedTuple):
    """A value that was checked and encoded for a write."""

    payload: bytes | None
    """None removes the stored value."""
    index_keys: Mapping[str, bytes | None]
    """The value's key by index name."""


class SavedIndex(NamedTuple):
    """The index of a state."""

    name: str
    codec: IndexCodec
    default: bytes | None


class FieldIndex(NamedTuple):
    """An index on the fields of a state."""

    name: str
    codec: FieldsCodec
    default: bytes
    """Identifies the state and its default, for the version of the index."""


class ValueSpec(msgspec.Struct, frozen=True):
    """What a state value has in common with the same attribute of the other grains of its class."""

    codec: VersionedCodec
    make_default: Callable[[], Any]
    has_factory: bool = False
    """True if a `default_factory` makes the default."""
    index: SavedIndex | None = None
    field_indexes: tuple[FieldIndex, ...] = ()

    def keys_of(self, value: object) -> dict[str, bytes | None]:
        """The key of a loaded value in each index."""
        keys = {one.name: one.codec.encode(value) for one in self.field_indexes} if self.field_indexes else {}
        if self.index is not None:
            keys[self.index.name] = self.index.codec.encode(value)
        return keys


class KnownLinks(NamedTuple):
    """The objects of a value when it had this payload, and shared none of them with another value."""

    value: object
    payload: bytes
    links: Sequence[Links]


class _Baseline(Enum):
    """What is known about the snapshot of a value between two transactions."""

    UNKNOWN = auto()
    STORED = auto()
    """The snapshot equals the stored bytes."""


class _Use(msgspec.Struct):
    """The object that a method got from a state value, and the counters of its `SaveHistory` at that time."""

    value: object
    invalidations: int
    last_started: int


class ValueInMemory(Generic[T]):
    """One persistent value of an active grain: the `current` object, which the grain's calls share and mutate, and the
    bytes that are stored. The saves of concurrent calls can end in any order, so `history` numbers them. After a failed
    save, a rollback replaces `current` with a newly decoded object.

    `current` is what code outside a transaction may see, once `Draft.detach` has run. Call that before reading it.
    """

    __slots__ = (
        "_baseline", "_has_unknown_fields", "_known_object", "_metadata", "_spec", "_stored", "current", "draft",
        "history", "known_links", "last_valid", "session", "storage_key", "used_outside_methods",
    )  # fmt: skip

    current: T

    def __init__(
        self, session: StateSession, spec: ValueSpec, storage_key: str, metadata: Mapping[str, bytes] = NO_METADATA
    ) -> None:
        """`metadata` is stored with the value's next save. `current` is not set until `load`."""
        self.session = session
        self._spec = spec
        self.storage_key = storage_key
        self._metadata = metadata

        self.history = SaveHistory()
        self.last_valid: ValidForm | None = None
        """Set while a `save_later` is pending."""
        self._stored: bytes | None = None
        self._has_unknown_fields: bool | None = None
        """True if the stored bytes have fields that this version of the class lacks. None if not checked yet."""
        self._baseline = _Baseline.UNKNOWN if session.is_transactional else None
        """None for good once code outside a transaction may hold the object, and so mutate it at any time."""

        self.draft: Draft[T] | None = None
        """The uncommitted version of the open transaction, if that uses this value."""
        self.known_links: KnownLinks | None = None
        """Only for a large value that a transaction has used together with another one."""
        self._known_object: object = NO_OBJECT
        """`current` as of the last save or replacement. If the two differ, the grain has assigned to `.value`."""
        self.used_outside_methods: object = NO_OBJECT
        """The object that a hook, timer or background task used last, until the application replaces the value."""

    @property
    def name(self) -> str:
        """Class and attribute of the state, such as "Cart.items", for messages."""
        return self._spec.codec.state

    # --- loading and rolling back -------------------------------------------------------------------------

    @property
    def needs_rollback(self) -> bool:
        """True if the latest save has failed. If only an earlier one has, the latest can still store its mutations."""
        history = self.history
        return history.last_failed > 0 and history.last_failed >= history.last_in_memory and not self.has_pending_save

    def load(self, payload: bytes | None) -> None:
        """Set the value from its stored bytes."""
        self._replace(self._decoded(payload, checks_renames=True))
        self._stored = payload
        if self._baseline is not None:
            self._baseline = _Baseline.UNKNOWN
        self._has_unknown_fields = False if payload is None else None
        self.history.last_failed = 0

    def record_rewrite(self, payload: bytes) -> None:
        """Record that a migration has stored the value in another form. The grain keeps its object."""
        self._stored, self._has_unknown_fields = payload, None
        if self._baseline is not None:
            self._baseline = _Baseline.UNKNOWN

    def roll_back(self, waiting: Iterable[ValueSave[object]] = ()) -> None:
        """Discard the mutations of the latest save, if it has failed.

        `waiting` are the grain's saves that are not written yet. They may still succeed, so their mutations stay. If []
        is stored, a save of [a] is waiting, and a save of [a, b] has failed, the value becomes [a].
        """
        if not self.needs_rollback:
            return
        preserved = [save for save in waiting if self._shows_unwritten_mutations_of(save)]
        self.load(self._stored)
        # Running methods may still hold the discarded object. With these two fields, their next `save()` can tell
        # whether the rollback has lost their mutations.
        self.history.invalidations += 1
        self.history.restored_from = self.history.last_applied
        if preserved:
            self._restore_mutations_of(preserved)

    def _restore_mutations_of(self, saves: list[ValueSave[object]]) -> None:
        """After a rollback, put the mutations of these unwritten saves back into `current`."""
        history = self.history
        newest = max(saves, key=lambda save: save.number)  # its bytes include the mutations of the others
        self.current = self._known_object = self._decoded(newest.payload)
        history.restored_from = newest.number
        history.last_in_memory = newest.number  # if that save fails too, the value needs another rollback
        for save in saves:  # the new object has their mutations, so they must not treat it as a replacement
            save.replacements_at_start = history.replacements

    def _shows_unwritten_mutations_of(self, save: ValueSave[object]) -> bool:
        is_of_current_object = save.of is self and save.is_in_place and not save.is_replaced
        return is_of_current_object and save.number > self.history.last_applied

    def roll_back_to(self, snapshot: bytes | None) -> None:
        """Remove a transaction's mutations from `current`, by decoding the `snapshot` that was taken before them."""
        # Not `_replace`: the copy has the mutations of waiting saves.
        self.current = self._known_object = self.copy_of_snapshot(snapshot)
        if self._baseline is not None:  # the copy of a set may have another order
            self._baseline = _Baseline.UNKNOWN
        self.invalidate_reads()

    def copy_of_snapshot(self, snapshot: bytes | None) -> T:
        """If the value was invalid, its snapshot is None or cannot be decoded. The stored value is then used."""
        try:
            return self._decoded(self._stored if snapshot is None else snapshot)
        except Exception:  # noqa: BLE001 - a validator may raise anything
            return self._decoded(self._stored)

    def _replace(self, value: T) -> None:
        self.current = self._known_object = value
        self.history.replacements += 1

    def _decoded(self, payload: bytes | None, *, checks_renames: bool = False) -> T:
        if payload is None:
            return self.make_default()
        value: T = self._spec.codec.decode(payload, self.session.context, checks_renames=checks_renames)
        return value

    def make_default(self) -> T:
        default: T = self._spec.make_default()
        return default

    # --- the objects that the application holds -----------------------------------------------------------

    def prepare_access(self) -> Draft[T] | None:
        """Isolate transactions from other code, before the running code reads or assigns the value.

        In a transaction, this returns the uncommitted version to use, its *draft*, which the first access creates.
        Other code gets None and uses `current`, from which this removes the mutations of any open transaction.
        """
        block = self.session.transaction
        draft = None if block is None else block.draft_of(self)
        if draft is None and self.draft is not None:
            self.draft.detach()
        return draft

    def private_copy(self) -> ValueInMemory[T]:
        """The value as code outside the open transaction sees it, for a reader whose mutations must have no effect."""
        if self.draft is not None:
            self.draft.detach()
        private = copy(self)
        private.history = SaveHistory()
        if is_mutable(self.current):
            private.roll_back_to(self.snapshot(self.current))
        return private

    def record_use(self, value: object, *, in_transaction: bool = False) -> None:
        """Remember which object the running code got from `.value`, because it may mutate that object later.

        A method's record is stored in its turn, and ends with it. Hooks, timers and background tasks share one record.
        """
        turn = CURRENT_TURN.get()
        if self._baseline is not None and not in_transaction:
            is_readonly = turn is not None and turn.mode is TurnMode.SHARED and not turn.is_over
            is_readonly = is_readonly or self.session.context._is_in_readonly_handler()
            self._baseline = _Baseline.UNKNOWN if is_readonly else None
        # This is `method_turn(context) is None`, inlined because every read of a value comes here.
        if turn is None or turn.mode is None or turn.is_over or turn.cell is not self.session.context:
            self.used_outside_methods = value
            return
        if turn.extensions is None:
            turn.extensions = {}
        turn.extensions[self] = _Use(value, self.history.invalidations, self.history.last_started)

    def _check_not_rolled_back(self) -> None:
        """Reject a method's `save()` if the object that it has mutated is not `current` any more.

        That happens if a concurrent call causes a rollback between the method's read and its `save()`. The save would
        write the new object, and report success although the method's mutation is lost.
        """
        turn = method_turn(self.session.context)
        if turn is None or turn.extensions is None or self not in turn.extensions:
            return  # `record_use` has recorded no read by this method
        last_use: _Use = turn.extensions.pop(self)  # removed, so that only the first save is rejected
        # `invalidations` counts the rollbacks and transactions that have replaced the object.
        is_outdated = last_use.invalidations != self.history.invalidations
        # A save that started after the read has encoded the mutated object. A rollback to that save loses nothing.
        # Both values are save numbers: the save that the rollback has restored, and the latest one before the read.
        has_mutation_survived = self.history.restored_from > last_use.last_started
        if is_outdated and not has_mutation_survived:
            raise StateError(
                f"Cannot save {self.name} of {self.session.what}: it was rolled back or replaced by a transaction "
                f"since {turn.method} read it. This save wrote nothing, but another write may have stored its "
                "mutations. Read `value` again before you repeat the change, or make the change in a `transaction`"
            )

    def invalidate_reads(self) -> None:
        """Reject the `save()` of methods that hold the previous object: it would silently omit their mutations."""
        self.history.invalidations += 1
        self.history.restored_from = 0

    def is_held_by_other_state(self, value: object) -> bool:
        """True if `value`, or one of its direct items, is the mutable object of another state field of the grain.

        That is so in `self.archive.save(self.cart.value)`. The caller must then use a copy. Otherwise a later mutation
        of the cart would change the archive too, but only in memory.
        """
        held_ids: set[int] = set()
        for other in self.session.values:
            if other is not self:
                held = other.current if other.draft is None else other.draft.value
                if _is_unhashable(held):  # hashable objects are taken to be immutable, and so safe to share
                    held_ids.add(id(held))
        if not held_ids:
            return False
        items: Iterable[object] = ()
        if isinstance(value, dict):
            items = value.values()
        elif isinstance(value, list | tuple):
            items = value
        return id(value) in held_ids or not held_ids.isdisjoint(map(id, items))

    # --- saving -------------------------------------------------------------------------------------------

    def start_save(self, value: T) -> Changes:
        """Number and encode a `save(value)` outside a transaction, and return the changes for the caller to write.

        The kind of save records whether concurrent calls see the change, and so include it in their own saves:

        * `MUTATION`: `items.value.append(x)`, then `items.save()`, whose `value` is `UNCHANGED`. They already see `x`.
        * `REPLACEMENT`: `count.save(5)`. They see 5 only after the write.
        * `SAME_VALUE`: `count.save(0)` while the value is 0. The object is the same, but no later save includes this.
        """
        if self.draft is not None:
            self.draft.detach()  # or this could store the uncommitted mutations of another call's transaction
        if value is UNCHANGED:
            self.prepare_save_in_place()
            save = self.new_save(self.current, SaveKind.MUTATION)
        elif value is not self.current:
            save = self.new_save(value, SaveKind.REPLACEMENT)
        else:  # the argument is the current object, as in `items.save(items.value)`
            was_assigned = value is not self._known_object  # by `items.value = ...`, since the last save
            may_have_changed = was_assigned or _is_unhashable(value)  # an unhashable object is taken to be mutable
            save = self.new_save(value, SaveKind.MUTATION if may_have_changed else SaveKind.SAME_VALUE)
        return self.changes(save, self.encode_save(save))

    def start_repair(self, payload: bytes | None) -> Changes:
        """Replace the value by an operator's, and return the changes that store it. The caller holds the write lock.

        The grain sees the new object before the write, so that a `save_later` during the write changes that object.
        """
        self._replace(self._decoded(payload))
        self._has_unknown_fields, self.used_outside_methods = None, NO_OBJECT
        self.invalidate_reads()
        for waiting in self.waiting_saves():  # they were computed from the old value, and would undo this
            waiting.is_conflicting = True
        save = self.new_save(self.current, SaveKind.MUTATION)
        encoded = Encoded(payload, self._spec.keys_of(self.current))
        if self.has_pending_save:
            self.record_valid(save, encoded)
        return self.changes(save, encoded)

    def waiting_saves(self) -> list[ValueSave[object]]:
        """The saves of this value that wait for their block, or behind a transaction."""
        return [save for changes in self.session.open_changes or () for save in changes.saves if save.of is self]

    def prepare_save_in_place(self) -> None:
        """Make `current` ready to be saved by the running code. Raises StateError if it lacks that code's mutations."""
        if self.draft is not None:
            self.draft.detach()
        self._check_not_rolled_back()
        # Saving the current object also reads it, which a transaction and the running method both track.
        if OPEN_TRANSACTION.get() is not None:
            self.prepare_access()
        self.record_use(self.current)

    @property
    def has_pending_save(self) -> bool:
        """True if the store may lack changes for which the grain has called `save_later`."""
        return self.last_valid is not None

    def discard_pending_save(self) -> None:
        self.history.last_requested, self.last_valid = 0, None

    def record_valid(self, save: ValueSave[T], encoded: Encoded) -> None:
        self.last_valid = ValidForm(save.number, encoded.payload, encoded.index_keys)

    @property
    def has_unchecked_changes(self) -> bool:
        """True if `last_valid` lacks the change of a `save_later`, as it may for a large value."""
        return self.last_valid is not None and self.last_valid.number < self.history.last_requested

    def restore_last_valid(self) -> None:
        assert self.last_valid is not None
        self.current = self._known_object = self._decoded(self.last_valid.payload)
        self.last_valid.number = self.history.last_started
        self.invalidate_reads()

    def report_invalid_changes(self, error: BaseException) -> None:
        context = self.session.context
        event = "changes are lost, because save_later found an invalid value"
        context.system.summary.error(event, {"identity": context.identity}, error, state=self.name)

    def report_overwritten_changes(self) -> None:
        """Log that `save(value)` or `clear()` has replaced an object that had a `save_later` during their write."""
        self.discard_pending_save()
        context = self.session.context
        context.system.summary.warning(
            "save(value) or clear() replaced changes that save_later accepted during its write",
            {"identity": context.identity},
            state=self.name,
            help="to apply such changes to the new value, assign it to `.value`, and then call `save()`",
        )

    def new_save(self, value: T, kind: SaveKind = SaveKind.REPLACEMENT) -> ValueSave[T]:
        """Give a save of `value` the next number."""
        history = self.history
        history.last_started += 1
        history.last_in_memory = history.last_started
        self._known_object = self.current
        return ValueSave(self, value, kind, number=history.last_started, replacements_at_start=history.replacements)

    def encode_save(self, save: ValueSave[T]) -> Encoded:
        """Encode the saved object now, because the grain may mutate it while the save waits for earlier writes.

        If another state field holds the same object, `save` gets a copy. That happens in `archive.save(cart.value)`,
        after which a mutation of the cart must not change the archive.
        """
        try:
            encoded = self.encode(save.value)
        except BaseException as error:  # an invalid mutation must not stay in memory, where every save would fail on it
            if self.last_valid is not None and save.is_in_place:  # a rollback would discard the pending changes
                if self.has_unchecked_changes:
                    self.report_invalid_changes(error)
                self.restore_last_valid()
            else:
                self.session.roll_back_after(error, [save])
            raise
        if self.last_valid is not None and save.is_in_place:
            self.record_valid(save, encoded)
        if self.is_held_by_other_state(save.value):
            save.value = self.copy_of(encoded)
            if save.is_in_place:  # the shared object is already `current`, as after `archive.value = cart.value`
                self.current = save.value
        # After `await items.save(new)`, the caller may open a transaction and mutate `new` without reading `.value`.
        # The transaction detects that only for recorded objects, so record the saved one as if it had been read.
        if save.kind is SaveKind.REPLACEMENT:
            self.used_outside_methods = NO_OBJECT  # a timer's or hook's record of the old object is obsolete
        self.record_use(save.value)
        return encoded

    def apply_save(self, save: ValueSave[T]) -> None:
        """Make `current` show the value that `save` has written, now that the store is known to have applied it.

        After an ordinary `items.save()`, `current` already is the saved object. It then stays as it is, so that the
        mutations made during the write are kept for the next save.
        """
        history = self.history
        self._stored, history.last_applied = save.payload, save.number
        if self.known_links is not None and self.known_links.payload != save.payload:
            self.known_links = None  # it would keep the replaced objects in memory
        if self._baseline is not None:
            self._baseline = _Baseline.UNKNOWN
        replacements_before = history.replacements
        if save.is_rolled_back:
            # A commit got no reply and was rolled back in memory, but it was applied after all. Whatever the kind of
            # save, only its bytes are reliable: the method may have mutated `save.value` since the error.
            self._replace(self._decoded(save.payload))
        elif save.kind is SaveKind.REPLACEMENT:
            # This is a commit or `items.save(new_items)`, whose object other calls must not see until it is stored.
            self._replace(save.value)
        elif save.is_replaced:
            # This is `items.save()`, but a rollback or another save has since put a different object in `current`.
            # This write is the latest in the store, so memory must follow it.
            self._replace(self._decoded(save.payload))

        # A `save_later` that came after this save was meant for the object that has just been replaced.
        if history.last_requested > save.number and history.replacements != replacements_before:
            self.report_overwritten_changes()
        if history.last_requested <= save.number and not save.stays_pending:
            self.last_valid = None
        if save.number >= history.last_failed:  # this save supersedes the failed one, so no rollback is needed
            history.last_failed = 0

    def encode(self, value: T, *, keeps_unknown_fields: bool = True, packed: bytes | None = None) -> Encoded:
        """Check and encode `value`. Raises as `save` does. `packed` is `pack(value)`, if the caller has it."""
        if value is None and self.make_default() is None:
            return Encoded(None, self._spec.keys_of(None))  # a missing value loads as the default
        spec = self._spec
        keys = _NO_KEYS if spec.index is None else {spec.index.name: spec.index.codec.encode(value)}
        # A stored value that already exceeds the size limit can still be saved, as long as it does not grow.
        bytes_max = len(self._stored or b"")
        payload, loaded = spec.codec.encode_and_load(value, self.session.context, bytes_max=bytes_max, packed=packed)
        for one in spec.field_indexes:  # from the loaded value, because a model's validators may convert a field
            keys = {**keys, one.name: one.codec.encode(loaded)}
        return Encoded(self._with_unknown_fields(payload) if keeps_unknown_fields else payload, keys)

    def copy_of(self, encoded: Encoded) -> T:
        """The value as it would be loaded. It shares no object with the one that was encoded."""
        return self._decoded(encoded.payload)

    def _with_unknown_fields(self, payload: bytes) -> bytes:
        """Add the stored fields that this version of the class lacks to `payload`."""
        if self._stored is None or self._has_unknown_fields is False:
            return payload
        complete = self._spec.codec.with_unknown_fields(payload, self._stored, self.session.context)
        self._has_unknown_fields = complete is not None
        return payload if complete is None else complete

    def encode_default(self, default: T) -> Encoded:
        return Encoded(self._payload_of_default(default), self._spec.keys_of(default))

    def _payload_of_default(self, default: T) -> bytes | None:
        """A default is stored only if a factory made it, which may return something else next time."""
        payload = None
        is_empty = default is None or (isinstance(default, list | dict | set) and not default)
        if self._spec.has_factory and not is_empty:
            with suppress(TypeError, ValueError):  # a placeholder, which the grain replaces before it saves
                payload = self._spec.codec.encode(default, self.session.context)
        return payload

    def changes(self, save: ValueSave[T], encoded: Encoded) -> Changes:
        """Attach the encoded value to `save`, and return the changes that write it with any unstored metadata."""
        save.payload, save.index = encoded.payload, encoded.index_keys
        values = {self.storage_key: save.payload}
        if not self._metadata:
            return Changes(values=values, index=save.index, saves=[save])
        return Changes(values={**values, **self._metadata}, index=save.index, saves=[save], saved=self._metadata_saved)

    def _metadata_saved(self) -> None:
        self._metadata = NO_METADATA

    def store_default_with_next_write(self) -> None:
        """Persist a default that a factory made, such as an id, with the grain's next write."""
        if self._stored is None and (payload := self._payload_of_default(self.current)) is not None:
            self._stored = payload
            self.session.defaults = {**self.session.defaults, self.storage_key: payload, **self._metadata}

    def snapshot(self, value: object) -> bytes | None:
        """Bytes that change when `value` is mutated. None if it is not serializable."""
        return self._spec.codec.snapshot(value)

    def pack(self, value: T) -> bytes | None:
        """The bytes to store, before they are checked. None if `value` is not serializable."""
        return self._spec.codec.pack(value)

    def snapshot_for_transaction(self) -> bytes | None:
        """The snapshot of `current`. If only transactions can mutate it, the last snapshot or commit serves again."""
        if self._baseline is _Baseline.STORED:
            return self._stored
        self.record_snapshot(snapshot := self.snapshot(self.current))
        return snapshot

    def record_snapshot(self, snapshot: bytes | None) -> None:
        """Record the snapshot of `current`. If the store has the same bytes, the next transaction starts from those."""
        if snapshot is not None and snapshot == self._stored:
            self._has_unknown_fields = False
            if self._baseline is not None:
                self._baseline = _Baseline.STORED

    @property
    def codec(self) -> VersionedCodec:
        return self._spec.codec

    @property
    def stored_size(self) -> int:
        return len(self._stored or b"")

    def is_stored(self, payload: bytes | None) -> bool:
        """True if the store has `payload`. A default that waits for the next write is in `_stored` ahead of time."""
        return payload == self._stored and self.storage_key not in self.session.defaults

    @property
    def has_unsaved_changes(self) -> bool:
        """True if the value differs from the stored one. The cheapest checks come first."""
        was_assigned = self.current is not self._known_object
        if not (was_assigned or self.history.last_failed or is_mutable(self.current)):
            return False  # an immutable value can differ only after an assignment, or after a save that has failed
        snapshot = self.snapshot(self.current)  # None if the value cannot be encoded
        if snapshot is not None and snapshot == self._stored:
            return False
        # Neither comparison is enough alone. Equal sets may be encoded in different orders, and a value that contains
        # NaN is not equal to its own copy. The stored value is encoded again, because its format may be an older one.
        try:
            stored = self._decoded(self._stored)
            return bool(self.current != stored) and (snapshot is None or snapshot != self.snapshot(stored))
        except Exception:  # noqa: BLE001 - the grain may have put in anything, with any `!=`
            return True


def values_used(session: StateSession) -> dict[ValueInMemory[object], object]:
    """The state values that the running code may have read or assigned, each with the object that it got last.

    A transaction needs these, because its body can mutate such an object without reading `.value` again.
    """
    used: dict[ValueInMemory[object], object] = {}
    turn = CURRENT_TURN.get()
    if turn is not None and turn.is_method and turn.cell is session.context:  # a method of this grain, or its task
        if turn.extensions:
            for key, use in turn.extensions.items():  # `record_use` shares this dict with other components
                if isinstance(key, ValueInMemory) and key.session is session:
                    used[key] = use.value
        if not turn.is_over:
            return used
    # The running code is a hook, a timer, or a task that has outlived its method. These share one record per value.
    for value in session.values:
        if value.used_outside_methods is not NO_OBJECT:
            used[value] = value.used_outside_methods
    return used


def is_mutable(value: object) -> bool:
    return not isinstance(value, _IMMUTABLE)


def _is_unhashable(value: object) -> bool:
    return type(value).__hash__ is None
