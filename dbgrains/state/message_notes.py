"""MessageNotes: which messages of topics an `@atomic` `on_receive` has handled, noted beside the states of the grain.

    @topic <topic>      the number of the last one in each epoch of the topic: `<epoch>-<number>`, the latest epoch last

A topic brings its messages in order, so those up to that number are done. The note takes effect in one step with what
the method saves. So each message counts once, however often it comes.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dbgrains.pubsub.rules import Position
from dbgrains.sansio.identity import encoded
from dbgrains.state.changes import Changes

if TYPE_CHECKING:
    from dbgrains.pubsub.messages import TopicMessage
    from dbgrains.state.session import StateSession

PREFIX: Final = "@topic "
"""Begins the names of notes. No state has a name with a space."""

EPOCHS_MAX: Final = 4
"""Epochs of one topic that are remembered, the latest ones. Messages that are older than all of them are done."""

TOPICS_MAX: Final = 1_000
"""Topics that are remembered: all notes are read when the grain starts."""


class MessageNotes:
    """The notes of one activation."""

    def __init__(self, session: StateSession, stored: Mapping[str, bytes]) -> None:
        """`stored` are all values that were loaded."""
        self._session = session
        self._notes = {name: _read(value) for name, value in stored.items() if name.startswith(PREFIX)}

    async def begin(self, message: TopicMessage) -> bool:
        """Note, in the atomic step that the running code is in, that a message is handled. False: it was before.

        StateConflictError when the database doesn't know that any more: the grain starts again with what is stored.
        """
        name = PREFIX + encoded(message.topic)
        known = self._notes.get(name, {})
        is_older = len(known) >= EPOCHS_MAX and message.epoch < min(known)
        if is_older or message.sequence <= known.get(message.epoch, 0):
            await self._session.check_stored(name)
            return False
        noted = dict(sorted({**known, message.epoch: message.sequence}.items())[-EPOCHS_MAX:])
        values: dict[str, bytes | None] = {name: " ".join(f"{one}-{noted[one]}" for one in noted).encode()}
        if name not in self._notes and len(self._notes) >= TOPICS_MAX:
            values[next(iter(self._notes))] = None

        def saved() -> None:
            for one, value in values.items():
                self._notes.pop(one, None)
                if value is not None:
                    self._notes[one] = noted

        await self._session.save(Changes(values=values, saved=saved))
        return True


def _read(value: bytes) -> dict[int, int]:
    noted = {}
    for text in value.decode(errors="replace").split():
        with suppress(ValueError):
            position = Position.of(text)
            noted[position.epoch] = position.sequence
    return noted
