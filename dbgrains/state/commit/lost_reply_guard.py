"""LostReplyGuard: rejects the saves that could corrupt a write which was applied although its reply was lost.

`writer` explains how a write in doubt is settled.

If the write in doubt was applied, code that ran in the meantime may have acted on the old state. Three checks keep it
from corrupting the new state:

* Stale read. A later turn read a balance of 0 while a deposit of 10 was in doubt, and now saves 0 + 5. Settling counts
  a *correction*, which rejects the changes that were computed before it, and all further saves of that turn.
* Partial overwrite. The write in doubt changed A and B, and the next one replaces only A. It is rejected, because it
  would undo half of an atomic write.
* Duplicate append. A method retries an append or an outbox call after another write has settled the first attempt. It
  is rejected once, because a retry looks the same as a second, equal item.

A transaction settles before it starts. Plain saves have these limits:

* Until a write is settled, values and lists show the state before it, while a map may already show it.
* A turn with a stale read gets StorageUnavailableError, then a StateError. `on_stopping` may still save other
  values. An interleaved method is not rejected if the write is settled while it awaits something else.
* Equal appends of concurrent calls look like a retry of one write. Items with an id avoid that.
"""

from collections.abc import Container
from dataclasses import dataclass, field

from dbgrains.actor.messages import Stopping
from dbgrains.core.activation.turns.turn import Turn, method_turn, responsible_turns
from dbgrains.errors import (
    Outcome,
    StateConflictError,
    StateError,
    StorageUnavailableError,
)
from dbgrains.interfaces.state_store import (
    Write,
)
from dbgrains.state.commit.changes import Changes, partially_overwrites
lazy from dbgrains.core.activation.view import ActivationView


@dataclass(slots=True)
class _TurnRecord:
    """The effects of lost replies on one turn. It is stored in `Turn.extensions`, and so ends with the turn."""

    may_have_written: bool = False
    """The method's last write got no reply, so its later errors must report `MAY_HAVE_RUN`."""
    has_stale_read: bool = False
    applied_additions: set[object] = field(default_factory=set)
    """The `Changes.additions` of the method's writes that raised an error, but were applied."""


class LostReplyGuard:
    """Remembers which turns of one activation a lost reply has affected, and checks their saves. It does no I/O.

    An activation gets its guard when it first loses a reply, so that ordinary writes need not look up their turn.
    """

    __slots__ = ("_context", "last_correction")

    def __init__(self, context: ActivationView) -> None:
        self._context = context
        self.last_correction: Write | None = None
        """The latest write in doubt that turned out to be applied after turns may have read the old state."""

    @property
    def _grain(self) -> str:
        return str(self._context.cluster_identity)

    @property
    def saving_turn(self) -> Turn | None:
        """The turn that the running code saves for. A background task may work for the one that holds the mailbox."""
        return next((turn for turn in responsible_turns(self._context) if isinstance(turn, Turn)), None)

    # --- stale reads --------------------------------------------------------------------------------------

    def check_no_stale_read(self, changes: Changes | None) -> None:
        """Reject the save of a turn that has a stale read. `changes` is None if they are not known yet."""
        record = self._record_of(self.saving_turn)
        if record is not None and record.has_stale_read and not self.is_safe_while_stopping(changes):
            raise StateConflictError(
                f"Cannot save {self._grain}: this turn read the state before an earlier write with an unknown outcome "
                "was found to be applied. Nothing was written. The next turn sees the stored state, and can save"
            )

    def mark_stale_reads(self) -> None:
        """Reject all further saves of the running turn, and of the turn that holds the mailbox."""
        if (turn := self.saving_turn) is not None:
            self._ensure_record(turn).has_stale_read = True
        if (turn := self._context.ensure_mailbox_turn()) is not None:
            self._ensure_record(turn).has_stale_read = True

    def reject_stale_read(self) -> StorageUnavailableError:
        self.mark_stale_reads()
        return self._overwrite_error("Retry the call")

    def is_safe_while_stopping(self, changes: Changes | None) -> bool:
        """True if `changes` touch no corrected value, and the grain is stopping, so that no turn could retry them."""
        if changes is None or self.last_correction is None:
            return False
        shared = changes.values.keys() & self.last_correction.values.keys()
        shared |= changes.lists.keys() & self.last_correction.maps.keys()
        return isinstance(self._context.message, Stopping) and all(name.startswith("@") for name in shared)

    # --- partial overwrites -------------------------------------------------------------------------------

    def check_no_partial_overwrite(self, applied: Write, following: Write | None, lists: Container[str]) -> None:
        """Reject `following` if it replaces only a part of `applied`, or is not known yet."""
        if following is None or partially_overwrites(applied, following, lists):
            raise self._overwrite_error("Check whether the change is already applied, and otherwise retry it")

    def _overwrite_error(self, advice: str) -> StorageUnavailableError:
        return StorageUnavailableError(
            f"Cannot save {self._grain}: an earlier write with an unknown outcome was applied, and this write could "
            f"overwrite it. Nothing was written, and the state is now up to date. {advice}"
        )

    # --- duplicate appends --------------------------------------------------------------------------------

    def record_applied_additions(self, turn: Turn, changes: Changes) -> None:
        self._ensure_record(turn).applied_additions |= changes.additions()

    def check_no_duplicate(self, changes: Changes) -> None:
        record = self._record_of(method_turn(self._context))
        if record is not None and (duplicates := record.applied_additions & changes.additions()):
            record.applied_additions -= duplicates
            raise StateError(
                f"Cannot save {self._grain}: an earlier write of this method added the same items or outbox calls, and "
                "was applied despite its error. Nothing was written. Save again only to add them a second time"
            )

    # --- the outcome that a method's errors report --------------------------------------------------------

    def record_doubt(self, turn: Turn) -> None:
        self._ensure_record(turn).may_have_written = True

    def clear_doubt(self) -> None:
        """Record that the running method's latest write was acknowledged."""
        if (record := self._record_of(method_turn(self._context))) is not None:
            record.may_have_written = False

    def report_doubt(self, error: StorageUnavailableError) -> None:
        """Report `MAY_HAVE_RUN` for a failed retry, even an unsent one, if the first attempt may have been applied."""
        record = self._record_of(method_turn(self._context))
        if record is not None and record.may_have_written:
            error.outcome = Outcome.MAY_HAVE_RUN

    # --- records of turns ---------------------------------------------------------------------------------

    def _record_of(self, turn: Turn | None) -> _TurnRecord | None:
        return None if turn is None or turn.is_over or turn.extensions is None else turn.extensions.get(self)

    def _ensure_record(self, turn: Turn) -> _TurnRecord:
        if turn.extensions is None:
            turn.extensions = {}
        record: _TurnRecord = turn.extensions.setdefault(self, _TurnRecord())
        return record
