"""AtomicStep: the `transaction` or `atomic` block that the running code is in. Reminders are written with it, too.

`dbgrains/state/block` has the block itself. Reminders, which know nothing of declared states, find it here.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from contextvars import ContextVar
from typing import Any, ClassVar, Final, Protocol

from dbgrains.interfaces.state_store import ReminderWrite, StateTransaction


class AtomicStep(Protocol):
    """A block whose writes take effect together when it ends."""

    is_isolated: ClassVar[bool]
    """True for a transaction."""

    acknowledges: bool
    """True if the block notes that the call of a reminder or an outbox is done."""

    @property
    def reminders(self) -> Mapping[str, ReminderWrite]:
        """The changes of reminders so far."""

    @property
    def unanswered_reminders(self) -> Collection[str]:
        """The reminders that an earlier write has changed, or not: it had no answer."""

    @property
    def transaction(self) -> StateTransaction | None:
        """The transaction that the block has begun for the application's own data; None before."""

    def belongs_to(self, context: Any) -> bool:
        """True if the block takes the writes of the activation with this context. One that has raised refuses them."""

    def keeps(self, reminders: Any) -> bool:
        """True if the reminders in this ReminderStore can be written with the states."""

    def change_reminder(self, name: str, change: ReminderWrite, saved: Callable[[], None]) -> None:
        """Write a reminder with the step. `saved` is called when it has taken effect."""


ATOMIC_STEP: Final[ContextVar[AtomicStep | None]] = ContextVar("dbgrains_atomic", default=None)


def step_of(context: Any) -> AtomicStep | None:
    """The atomic step of this activation that the running code is in."""
    step = ATOMIC_STEP.get()
    return step if step is not None and step.belongs_to(context) else None
