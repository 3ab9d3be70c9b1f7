"""TrackedValue: the object of a state value that the grain's calls share, with the records of who uses it.

`commit/value_in_memory` extends it with the effects of applied and failed writes.
"""

from collections.abc import Mapping
from copy import copy
from typing import Any, Final, Protocol, Self

from dbgrains.state.encoding.value_encoding import NO_METADATA, ValueEncoding, ValueOwner, ValueSpec
from dbgrains.state.tracking.object_graph import is_mutable
from dbgrains.state.tracking.save_history import SaveHistory, ValidForm
from dbgrains.state.tracking.value_watch import Watch

CHECKED_BYTES_MAX: Final = 2_000
"""Up to this size, each `save_later` validates the value. A larger one is validated once per write, to save CPU."""


class OpenDraft[T](Protocol):
    """What code outside a transaction needs of its `Draft`."""

    value: T

    @property
    def has_live_object(self) -> bool: ...

    def detach(self) -> None: ...


class TrackedValue[T, S: ValueOwner = ValueOwner](ValueEncoding[T, S]):
    """`current` is what code outside a transaction may see, once `detach` has run. Call that before reading it."""

    __slots__ = ("current", "draft", "history", "is_assigned", "last_valid", "watch")

    current: T

    def __init__(
        self, session: S, spec: ValueSpec, storage_key: str, metadata: Mapping[str, bytes] = NO_METADATA
    ) -> None:
        """`current` is not set until the value is loaded."""
        super().__init__(session, spec, storage_key, metadata)
        self.history = SaveHistory()
        self.last_valid: ValidForm | None = None
        """Set while a `save_later` is pending."""
        self.draft: OpenDraft[T] | None = None
        """The uncommitted version of the open transaction, if that uses this value."""
        self.watch: Watch | None = None
        self.is_assigned = False
        """True if the grain has assigned to `.value` since the last save or replacement."""

    # --- replacing the object ---------------------------------------------------------------------------

    def roll_back_to(self, snapshot: bytes | None) -> None:
        """Remove the latest mutations from `current`, by decoding the `snapshot` that was taken before them."""
        self.set_current(self.copy_of_snapshot(snapshot))
        self.invalidate_reads()

    def replace(self, value: T) -> None:
        """Give the value an object that lacks the mutations of waiting saves."""
        self.set_current(value)
        self.history.replacements += 1
        if self.watch is not None:
            self.watch.record_discarded()

    def replace_with_repair(self, payload: bytes | None) -> None:
        self.replace(self.decode(payload))
        self._has_unknown_fields = None
        self.invalidate_reads()
        self.history.record_replacement(None)
        if self.watch is not None:
            self.watch.handed_to_task = None

    def set_current(self, value: T) -> None:
        if self.watch is not None and value is not self.current:
            self.watch.record_replaced()
        self.current, self.is_assigned = value, False

    def invalidate_reads(self) -> None:
        """Reject the `save()` of methods that hold the previous object: it would silently omit their mutations."""
        self.history.invalidations += 1
        self.history.restored_from = 0

    # --- beside a transaction ---------------------------------------------------------------------------

    @property
    def is_in_draft(self) -> bool:
        """True while `current` may have the mutations of an open transaction."""
        return self.draft is not None and self.draft.has_live_object

    def detach(self) -> None:
        """Remove the mutations of an open transaction from `current`, for code outside it."""
        if self.draft is not None:
            self.draft.detach()

    def private_copy(self) -> Self:
        """The value as code outside the open transaction sees it, for a reader whose mutations must have no effect."""
        self.detach()
        private = copy(self)
        private.history, private.watch = SaveHistory(), None
        if is_mutable(self.current):
            private.roll_back_to(self.snapshot(self.current))
        return private

    # --- unfinished saves -------------------------------------------------------------------------------

    @property
    def needs_rollback(self) -> bool:
        """True if the latest save has failed. If only an earlier one has, the latest can still store its mutations."""
        history = self.history
        return history.last_failed > 0 and history.last_failed >= history.last_in_memory and not self.has_pending_save

    @property
    def has_pending_save(self) -> bool:
        """True if the store may lack changes for which the grain has called `save_later`."""
        return self.last_valid is not None

    @property
    def is_large(self) -> bool:
        """True if it is pending, and too large to encode for each call."""
        return self.last_valid is not None and len(self.last_valid.payload or b"") > CHECKED_BYTES_MAX

    def discard_pending_save(self) -> None:
        self.history.last_requested, self.last_valid = 0, None
        if self.watch is not None:
            self.watch.is_deferred = False


def watch_of(memory: TrackedValue[Any]) -> Watch:
    if memory.watch is None:
        memory.watch = Watch()
    return memory.watch
