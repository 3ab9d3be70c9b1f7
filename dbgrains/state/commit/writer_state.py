"""The states of a `StateWriter`: what it knows about the outcome of its last write.

Clean ---- no reply ----> InDoubt ---- barrier sent ----> Settling ---- barrier's reply ----> Clean
                             `-------- reply to an identical retry ------------------------> Clean
any state ---- fenced, conflict, or grain deleted ----> Ended
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from dbgrains.core.activation.turns.turn import Turn
from dbgrains.errors import (
    StateError,
)
from dbgrains.interfaces.state_store import (
    Write,
)
from dbgrains.state.commit.changes import Changes, is_metadata
from dbgrains.state.commit.value_in_memory import SaveKind, ValueInMemory


class Clean:
    """The outcome of every write is known."""


@dataclass(frozen=True, slots=True)
class InDoubt:
    """The last write got no reply."""

    write: Write
    changes: Changes
    turn: Turn | None
    """The turn that made the changes. None if they stay in memory, so that any later turn can retry the write."""
    replacements: list[int]
    """`SaveHistory.replacements` of each saved value when the write failed."""
    has_other_parts: bool
    """True if the commit also had the application's SQL, or other grains' writes. No later write is then an identical
    retry, and none may reuse its ID."""
    was_sent: bool
    """False if it is known not to have left this process."""

    @property
    def own_write(self) -> Write:
        """The write without the pending values that it has included. They do not depend on its outcome."""
        values = {key: payload for key, payload in self.write.values.items() if key not in self.changes.included}
        return replace(self.write, values=values)

    @property
    def has_one_change(self) -> bool:
        """True if it only saves one value, so that overwriting that value is as if it had never been applied."""
        keys = [key for key in self.changes.values if key not in self.changes.included and not is_metadata(key)]
        return len(keys) == 1 and not (self.write.maps or self.write.reminders or self.has_other_parts)

    def supersede[T](self, value: ValueInMemory[T]) -> None:
        """Keep the value's object even if this write was applied. Its caller got an error, so a later change wins."""
        for position, save in enumerate(self.changes.saves):
            if save.of is value:
                save.kind, save.is_rolled_back = SaveKind.MUTATION, False
                self.replacements[position] = save.replacements_at_start = value.history.replacements

    @property
    def may_have_stale_reads(self) -> bool:
        """True if later turns may have read the state from before this write."""
        if self.changes.has_only_keys:  # a transaction settles the write before it looks for a key
            return False
        saves = self.changes.saves
        has_turn_ended = self.turn is not None and self.turn.is_over
        if self.write.maps and has_turn_ended:  # reads of maps and lists are not tracked, so assume one
            return True
        # A value shows the old state once it was rolled back: by its transaction, or by replacing its object.
        was_replaced = self.replacements != [save.of.history.replacements for save in saves]
        return was_replaced or any(save.is_rolled_back for save in saves)


@dataclass(frozen=True, slots=True)
class Settling:
    """A barrier was sent for the write in doubt. Until a reply arrives, the same barrier is resent."""

    in_doubt: InDoubt
    barrier: Write


@dataclass(frozen=True, slots=True)
class Ended:
    """The activation can never write again."""

    error: StateError


type WriterState = Clean | InDoubt | Settling | Ended

CLEAN: Final = Clean()


class Settlement(Enum):
    """What settling has found out about the write in doubt."""

    NOTHING_APPLIED = auto()
    """No write was in doubt, or the barrier has ruled it out."""
    APPLIED = auto()
