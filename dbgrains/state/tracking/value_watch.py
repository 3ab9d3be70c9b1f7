"""Watch and Use: the records of which code has a state value outside a transaction, and of its unsaved changes.

`value_uses` and `change_authors` update them, and `call_end` acts on them.
"""

from enum import Enum, auto
from typing import Any, Final, NamedTuple

import msgspec

from dbgrains.core.activation.turns.turn import Turn

UNKNOWN: Final[Any] = sentinel("UNKNOWN")
"""No snapshot was taken. None cannot mean that, because it is the snapshot of an invalid value."""

NO_OBJECT: Final = sentinel("NO_OBJECT")

SUBMESSAGES: Final = 0
"""Stands among the ids of held parts for those inside a Protobuf message, which anything may hold unseen."""

NO_IDS: Final = frozenset[int]()


class Other(Enum):
    """Code whose end is not checked."""

    READER = auto()
    TASK = auto()


class Handed(msgspec.Struct, eq=False):
    """An object that `.value` has returned. Its users share this record, so that they add only one reference to it."""

    value: object


class Before(NamedTuple):
    """A value before the first unsaved change of an author."""

    snapshot: bytes | None
    value: object = NO_OBJECT
    """The object, if the change was an assignment."""
    has_other_changes: bool = False
    overlaid: tuple[Use, ...] = ()
    """The authors whose changes were the latest until then."""
    has_other_holders: bool = False


class Use(msgspec.Struct, eq=False):
    """One turn's use of one value."""

    turn: Turn
    handed: Handed | None = None
    """The mutable object that it got last. The next two fields are those of the `SaveHistory` at that time."""
    invalidations: int = -1
    last_started: int = 0
    changes_seen: int | None = None
    """The history's `changes` when the turn last read the value. None if it has not read it."""
    before: Before | None = None
    """Set while it is an author."""
    rivals: tuple[Use, ...] = ()
    """The other users that may have made its change."""
    is_overlaid: bool = False
    """True if another author has changed the value since."""
    is_uninterrupted: bool = False
    """True if no other code has run since the snapshot. It is tracked only for a value with `kept` parts."""
    first_seen: tuple[bytes | None, int] | None = None
    """The first snapshot of such a value, and the last save at that time. A turn that returns to both has only reverted
    a change that was taken for a task's."""
    is_reading: bool = False
    """True if it counts among the `readers`."""
    is_in_transaction: bool = False
    """True if a transaction has seen all its changes, unless its code goes on after that."""
    loaded: tuple[bytes | None, object] | None = None
    """The snapshot that it has stored last, and the copy that the check of that write has decoded."""

    def is_older_than(self, change: int) -> bool:
        """True if the turn has read the value, and last did so before the change with this number."""
        return self.changes_seen is not None and self.changes_seen < change


class TrackedSave(msgspec.Struct, eq=False, kw_only=True):
    """The authors of the changes that a save stores. `ValueSave` adds its progress."""

    snapshot: bytes | None = None
    """The snapshot of a mutable value."""
    user: Use | Other | None = None
    """The code that has started it, and may go on to mutate the value. None for a commit."""
    reader: Use | None = None
    """The call that has started it, if that call has read the value. None for a commit."""
    authors: tuple[Use | Other, ...] = ()
    """The authors whose unsaved changes a replacement includes or overwrites."""

    def record_loaded(self, copy: object) -> None:
        """Keep the copy that the check of this save has decoded, so that `separation` need not decode another."""
        if type(self.user) is Use:
            self.user.loaded = self.snapshot, copy


class Watch(msgspec.Struct, eq=False):
    """What is known about the object of a value. It exists once that is mutable and was used, or was assigned."""

    snapshot: bytes | None = UNKNOWN
    """The object's snapshot at the last handover or write."""
    handed: Handed | None = None
    handed_to_task: Handed | None = None
    """The object that a hook or a background task used last, until the application replaces the value."""
    last: Use | Other | None = None
    """The last user that can write, if it came after the snapshot."""
    holders: dict[Use, None] | None = None
    """The earlier users that may still hold a part, oldest first."""
    authors: tuple[Use | Other, ...] = ()
    kept: frozenset[int] = NO_IDS
    """The ids of the parts that an attribute, a task or other unchecked code holds."""
    is_read: bool = False
    """True if a `@readonly` method may have had the object since the snapshot."""
    readers: int = 0
    """The running `@readonly` methods that have got it."""
    is_deferred: bool = False
    """True if the write of a `save_later` has yet to encode the value, and so takes any change."""
    has_left_transactions: bool = False
    """True once other code than a transaction or a `@readonly` method has had it."""
    may_be_shared: bool = False
    """True if a write or a transaction has used it since its last `separation`."""

    def record_taken(self, snapshot: bytes | None) -> None:
        """Record that a save, `save_later` or commit has taken all changes until now."""
        for author in self.authors:
            if isinstance(author, Use):
                author.before, author.is_overlaid = None, False
        self.snapshot, self.authors, self.is_read, self.may_be_shared = snapshot, (), self.readers > 0, True

    def record_stored(self, save: TrackedSave) -> None:
        """Record that the object of an applied commit or `save(value)` is now the value."""
        for author in (*save.authors, save.user):
            if isinstance(author, Use):
                author.before, author.is_overlaid = None, False
        if save.snapshot is not None:
            self.snapshot, self.may_be_shared = save.snapshot, True
            self.last, self.is_read = (None, True) if save.user is Other.READER else (save.user, self.readers > 0)

    def record_discarded(self) -> None:
        """Record that the changes in memory are gone. Their authors still fail, but have nothing to undo."""
        for author in self.authors:
            if isinstance(author, Use):
                author.is_overlaid = True
        self.authors = ()

    def record_replaced(self) -> None:
        """Record that the value has a new object, which no code holds."""
        self.snapshot, self.kept, self.is_read = UNKNOWN, NO_IDS, False
        self.handed = self.last = self.holders = None

    def add_author(self, author: Use | Other, snapshot: bytes | None, assigned_over: object = NO_OBJECT) -> None:
        others = [other for other in self.authors if other is not author]
        overlaid = tuple(other for other in others if isinstance(other, Use) and not other.is_overlaid)
        for other in overlaid:
            other.is_overlaid = True
        if isinstance(author, Use) and author.before is None:
            is_held = bool(self.kept) or any(holder is not author for holder in self.holders or ())
            author.before = Before(snapshot, assigned_over, bool(others), overlaid, is_held)
        self.authors = (*others, author)

    def remove_author(self, use: Use) -> None:
        use.before, use.is_overlaid = None, False
        self.authors = tuple(author for author in self.authors if author is not use)

    def remove(self, use: Use) -> None:
        """Record that the code of `use` has ended."""
        if self.last is use:
            self.last = None
        if self.holders is not None:
            self.holders.pop(use, None)
            self.holders = self.holders or None
