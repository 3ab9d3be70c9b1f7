"""Receipt: the part of a commit that records which call or message it has handled.

`keyed_call` builds the record of an idempotency key, and `message_dedup` builds that of a topic message.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from dbgrains.state.changes import Changes
    from dbgrains.state.keyed_call import KeyedCall
    from dbgrains.state.message_dedup import HandledMessages, MessageCall
    from dbgrains.state.session import StateSession


class Receipt:
    """The deduplication records of one block. They are in the same write as the application's changes, so a duplicate
    finds them if and only if those changes were applied.
    """

    size: int | None = None
    """How many of the block's changes are such records. None unless the block wraps a whole method."""
    is_for_message = False
    keyed_call: KeyedCall | None = None
    """The call whose idempotency key is to be stored."""
    _key_changes: Changes | None = None
    _locked_messages: HandledMessages | None = None
    """Set while the block holds their lock. The session drops them if its grain stops before the block ends."""

    def __init__(self, session: StateSession) -> None:
        self._session = session
        self.message_calls: list[MessageCall] = []
        """The calls of `on_receive` that take effect with the block, including those in nested blocks."""

    def set_key(self, call: KeyedCall, changes: Changes) -> None:
        """Hold the `changes` that store a key until the commit, so that they do not count against the block's limit."""
        self.keyed_call, self._key_changes, self.size = call, changes, changes.size

    def add_to(self, changes: Changes) -> None:
        """Complete the records in the block's `changes`, just before the commit."""
        if self._key_changes is not None:
            changes.add(self._key_changes)
        if len(changes.handled) > 1:  # each call of `on_receive` has recorded only itself, so merge their records
            self._session.messages.complete(changes)

    async def lock_messages(self) -> None:
        messages = self._session.messages
        await messages.lock()
        self._locked_messages = messages

    def unlock_messages(self) -> None:
        messages, self._locked_messages = self._locked_messages, None
        if messages is not None:
            messages.unlock()
