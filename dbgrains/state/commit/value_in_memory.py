"""The object of a state value (`ValueInMemory`), and how each save of it (`ValueSave`) changes it.

* `save(other)` makes `other` the value only once the write is applied.
* After a failed save, the method still sees its changes. Before the next turn the value is rolled back to the stored
  one, unless a later save that includes the same mutation is in flight or has succeeded.
* While a `save_later` is pending, nothing is rolled back: that would also discard the changes of earlier calls.
* If a write in doubt turns out to be applied, it is treated as a successful save from then on.

Start with `apply_save` and `roll_back`. Writes begin in `plain_saves`, `pending_saves` or `draft`.
"""

from collections.abc import Iterable, Mapping
from enum import Enum, auto

from dbgrains.state.encoding.value_encoding import ValueOwner
from dbgrains.state.tracking.held_parts import restart_if_grain_holds_part
from dbgrains.state.tracking.saves import apply_replacement
from dbgrains.state.tracking.tracked_value import TrackedValue
from dbgrains.state.tracking.value_watch import TrackedSave


class SaveKind(Enum):
    """How the saved object relates to the object that the grain sees."""

    MUTATION = auto()
    """`items.value.append(x)`, then `items.save()`. Other calls already see `x`, and their saves include it."""
    REPLACEMENT = auto()
    """`count.save(5)`, or the commit of a transaction. Other calls see 5 only once the write is applied."""
    SAME_VALUE = auto()
    """`count.save(0)` while the value is 0. It is the same object, but no later save includes this assignment."""


class ValueInMemory[T, S: ValueOwner = ValueOwner](TrackedValue[T, S]):
    """One persistent value of an active grain: the `current` object, which the grain's calls share and mutate, and the
    bytes that are stored. The saves of concurrent calls can end in any order, so `history` numbers them. After a failed
    save, a rollback replaces `current` with a newly decoded object.

    `S` is the type of its `session`, for the code that starts writes.
    """

    __slots__ = ()

    # --- loading and rolling back -------------------------------------------------------------------------

    def load(self, payload: bytes | None) -> None:
        """Set the value from its stored bytes."""
        self.replace(self.decode(payload))
        self._stored = payload
        self._has_unknown_fields = False if payload is None else None
        self.history.last_failed = 0

    def roll_back(self, waiting: Iterable[ValueSave[object]] = ()) -> None:
        """Discard the mutations of the latest save, if it has failed.

        `waiting` are the grain's saves that are not written yet. They may still succeed, so their mutations stay. If []
        is stored, a save of [a] is waiting, and a save of [a, b] has failed, the value becomes [a].
        """
        if not self.needs_rollback:
            return
        preserved = [save for save in waiting if self._shows_unwritten_mutations_of(save)]
        restart_if_grain_holds_part(self)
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
        self.set_current(self.decode(newest.payload))
        history.restored_from = newest.number
        history.last_in_memory = newest.number  # if that save fails too, the value needs another rollback
        for save in saves:  # the new object has their mutations, so they must not treat it as a replacement
            save.replacements_at_start = history.replacements

    def _shows_unwritten_mutations_of(self, save: ValueSave[object]) -> bool:
        is_of_current_object = save.of is self and save.is_in_place and not save.is_replaced
        return is_of_current_object and save.number > self.history.last_applied

    # --- writes -------------------------------------------------------------------------------------------

    def new_save(self, value: T, kind: SaveKind = SaveKind.REPLACEMENT) -> ValueSave[T]:
        """Give a save of `value` the next number."""
        history = self.history
        history.last_started += 1
        history.last_in_memory = history.last_started
        self.is_assigned = False
        return ValueSave(self, value, kind, history.last_started, history.replacements, history.changes)

    def apply_save(self, save: ValueSave[T]) -> None:
        """Make `current` show the value that `save` has written, now that the store is known to have applied it.

        After an ordinary `items.save()`, `current` already is the saved object. It then stays as it is, so that the
        mutations made during the write are kept for the next save.
        """
        history = self.history
        self._stored, history.last_applied, save.is_applied = save.payload, save.number, True
        replacements_before = history.replacements
        if save.is_rolled_back or (save.is_in_place and save.is_replaced):
            # Either a commit got no reply and was rolled back in memory, but it was applied after all. Or this is
            # `items.save()`, and a rollback or another save has since put a different object in `current`. This write
            # is the latest in the store, so memory must follow it. Only its bytes are reliable.
            self.replace(self.decode(save.payload))
        elif save.kind is SaveKind.REPLACEMENT:
            # This is a commit or `items.save(new_items)`, whose object other calls must not see until it is stored.
            apply_replacement(self, save, save.value)
        if history.replacements != replacements_before and save.kind is not SaveKind.MUTATION:
            history.record_replacement(save.reader)
            if not save.is_commit:
                history.last_undone = history.last_started
        if self.watch is not None and self.watch.snapshot == save.payload:
            self.watch.snapshot = self.deduplicated(save.payload)

        # A `save_later` that came after this save was meant for the object that has just been replaced.
        if history.last_requested > save.number and history.replacements != replacements_before:
            self._report_overwritten_changes()
        if history.last_requested <= save.number and not save.stays_pending:
            self.discard_pending_save()
        if save.number >= history.last_failed:  # this save supersedes the failed one, so no rollback is needed
            history.last_failed = 0

    @property
    def has_unchecked_changes(self) -> bool:
        """True if `last_valid` lacks the change of a `save_later`, as it may for a large value."""
        return self.last_valid is not None and self.last_valid.number < self.history.last_requested

    def restore_last_valid(self, error: BaseException | None = None, *, is_lost: bool = False) -> None:
        """Return a pending value to its last valid form. That is logged if it loses acknowledged changes."""
        assert self.last_valid is not None
        if error is not None and (is_lost or self.has_unchecked_changes):
            context, event = self.session.context, "changes are lost, because save_later found an invalid value"
            context.system.summary.error(event, {"identity": context.identity}, error, state=self.name)
        restart_if_grain_holds_part(self)
        self.set_current(self.decode(self.last_valid.payload))
        self.last_valid.number = self.history.last_started
        self.invalidate_reads()

    def _report_overwritten_changes(self) -> None:
        """Log that `save(value)` or `clear()` has replaced an object that had a `save_later` during their write."""
        self.discard_pending_save()
        context = self.session.context
        context.system.summary.warning(
            "save(value) or clear() replaced changes that save_later accepted during its write",
            {"identity": context.identity},
            state=self.name,
            help="to apply such changes to the new value, assign it to `.value`, and then call `save()`",
        )


class ValueSave[T](TrackedSave, eq=False):
    """One save of a value, from the `save` call until its outcome is known.

    It is a struct because each write creates one, and a struct is smaller and faster to create than a dataclass.
    """

    of: ValueInMemory[T]
    value: T
    kind: SaveKind
    number: int
    replacements_at_start: int
    changes_at_start: int
    payload: bytes | None = None
    """The bytes to write. None deletes the stored value."""
    index: Mapping[str, bytes | None] = {}
    """The value's key by index name. Empty if the state has no index."""
    is_conflicting: bool = False
    """True if a transaction or a `save_later` changed the value after it was read. Writing it would undo that."""
    is_rolled_back: bool = False
    """True if its transaction failed after the write was sent. The grain then sees the value from before it."""
    is_commit: bool = False
    """True for a transaction's save, which may include the mutations of waiting saves. `Draft` rejects the others."""
    is_applied: bool = False
    """True once stored. `number` does not show that: a write of `save_later` can get a later one, and go first."""
    stays_pending: bool = False
    """True if another write only includes this value, whose `save_later` still covers later changes."""

    @property
    def is_overtaken(self) -> bool:
        """True if a save that started later, and so includes this mutation, was applied while this one waited.

        After a `save(value)` has replaced the mutated object, later saves lack the mutation. This one is then stale,
        unless its call has not read the value.
        """
        history = self.of.history
        is_passed = self.kind is SaveKind.MUTATION and self.number < history.last_applied
        return is_passed and (self.reader is None or self.number > history.last_undone)

    @property
    def is_stale(self) -> bool:
        """True if it would undo a change that its call has not read."""
        if self.reader is None or self.is_overtaken:
            return False
        history = self.of.history
        if self.kind is SaveKind.MUTATION:  # its object had all earlier changes, but not those that were being written
            return history.last_replaced > self.changes_at_start
        return self.reader.is_older_than(history.changes)

    @property
    def is_in_place(self) -> bool:
        """True if it writes the current object, which other calls may see and save too."""
        return self.kind is not SaveKind.REPLACEMENT

    @property
    def is_replaced(self) -> bool:
        """True if another save or a rollback has replaced the value's object since this save started."""
        return self.of.history.replacements != self.replacements_at_start

    @property
    def will_replace(self) -> bool:
        """True if the value gets another object once this save is applied."""
        is_over = self.is_applied or self.is_overtaken
        return not is_over and (self.is_rolled_back or self.kind is SaveKind.REPLACEMENT or self.is_replaced)

    def failed(self) -> None:
        """Record that the write was rejected or got no reply."""
        history = self.of.history
        history.last_failed = max(history.last_failed, self.number)
