"""What happens to a message that an actor does not accept: it waits, fails its caller, or becomes a dead letter."""

from __future__ import annotations

from typing import TYPE_CHECKING

from dbgrains.actor.fence import FencedHeaders
from dbgrains.actor.mailbox import Mailbox, Overflow, Queued
from dbgrains.actor.mailbox.backpressure import held_bytes
from dbgrains.actor.process import ReplyTo, Sender
from dbgrains.errors import DbgrainsError, NoReplyError, OverloadedError

if TYPE_CHECKING:
    from dbgrains.actor.cells.cell import Cell


def handle_overflow(cell: Cell, item: Queued, box: Mailbox) -> None:
    """Apply a full mailbox's policy to a message: it waits, is rejected, or becomes a dead letter."""
    message, sender, headers, deadline = item
    # An actor cannot block on its own mailbox, so its own message waits instead. Self-renewing timers need this.
    is_own = type(headers) is FencedHeaders and headers.cell is cell
    may_wait = (
        isinstance(sender, ReplyTo)
        or deadline is not None  # from `send_wait`, perhaps passed on by the grain's previous activation
        or (is_own and cell._system.waiting_lines.have_capacity(held_bytes(message)))
    )
    if may_wait and box.overflow is Overflow.WAIT:
        cell._wait_for_capacity(item, box)
        return
    error = OverloadedError(
        f"the mailbox of {cell.describe()} is full ({len(box)} messages); nothing was run", is_final=True
    )
    if box.overflow is Overflow.ERROR:
        reject_message(cell, item, error)
    else:
        cell._system.dead_letters.add(cell.self, message, sender, headers, error)


def reject_message(cell: Cell, item: Queued, error: DbgrainsError) -> None:
    """Reject a message. It becomes a dead letter unless a caller is certain to receive the error."""
    message, sender, headers, _ = item
    if isinstance(sender, ReplyTo) and not sender.hides_errors:
        sender.fail(error)
    else:
        cell._system.dead_letters.add(cell.self, message, sender, headers, error)


def fail_pill_request(cell: Cell, sender: Sender) -> None:
    """Fail a PoisonPill that was sent as a request: it never gets a response."""
    if isinstance(sender, ReplyTo):
        sender.fail(NoReplyError(f"{cell.describe()} does not respond to a PoisonPill: use poison_and_wait"))
