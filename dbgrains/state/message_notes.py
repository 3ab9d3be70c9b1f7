"""MessageNotes: which messages of topics an `@atomic` `on_receive` has handled, noted beside the states of the grain.

The value `@topic <topic>` has these words, in which a position is `<epoch>-<number>`:

    <position>..<position>      a run of messages that were all handled; the oldest run first. One that goes through
                                several epochs may have others in it, because numbers can begin again
    ..<position>                up to here it is not known any more which ones were
    <position>*<calls>          the message that was noted last, and the calls of the method that are done for it
    !<call>                     one of these calls that has failed, and is not done. Earlier versions ignore it
    <position>                  the end of the runs in one epoch. Earlier versions read and write only these

The note takes effect in one step with what the method saves. So each message counts once, however often it comes. One
between two runs was never handled, and counts when it comes: the grain may subscribe again with an earlier start.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import pairwise
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.actor.reply import PassedOnReply
from dbgrains.errors import Outcome, StateError
from dbgrains.logger import get_logger
from dbgrains.model.identity import encoded
from dbgrains.pubsub.messages import DEAD_LETTER_HEADER, TOPIC_HEADER
from dbgrains.pubsub.rules import Position
from dbgrains.state.changes import Changes

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers
    from dbgrains.pubsub.messages import TopicMessage
    from dbgrains.state.session import StateSession

PREFIX: Final = "@topic "
"""Begins the names of notes. No state has a name with a space."""

RUNS_MAX: Final = 16
"""The latest runs of a topic that are remembered. Older messages are skipped and logged, except dead letters."""

TOPICS_MAX: Final = 1_000
"""Topics that are remembered: all notes are read when the grain starts."""

NOWHERE: Final = Position(0, 0)

log = get_logger(__name__)


@dataclass(frozen=True, slots=True)
class Note:
    """The messages of one topic that were handled."""

    runs: tuple[tuple[Position, Position], ...] = ()
    unknown_until: Position = NOWHERE
    last: Position = NOWHERE
    calls: int = 1
    """Calls of the method that are done for the message at `last`."""

    failed: frozenset[int] = frozenset()
    """The exceptions: calls that were not done when a later one was."""

    @classmethod
    def of(cls, value: bytes) -> Note:
        runs, ends, unknown_until, last, calls = [], [NOWHERE], NOWHERE, NOWHERE, 1
        failed: set[int] = set()
        for word in value.decode(errors="replace").split():
            with suppress(ValueError):
                if word.startswith(".."):
                    unknown_until = Position.of(word[2:])
                elif ".." in word:
                    first, end = word.split("..")
                    runs.append((Position.of(first), Position.of(end)))
                elif word.startswith("!"):
                    failed.add(int(word[1:]))
                elif "*" in word:
                    position, count = word.split("*")
                    last, calls = Position.of(position), int(count)
                else:
                    ends.append(Position.of(word))
        return cls(tuple(runs), unknown_until, last, calls, frozenset(failed)) if runs else cls((), max(ends))

    def __bytes__(self) -> bytes:
        words = [f"{first}..{end}" for first, end in self.runs]
        if self.unknown_until != NOWHERE:
            words.append(f"..{self.unknown_until}")
        words.append(f"{self.last}*{self.calls}")
        words += [f"!{call}" for call in sorted(self.failed)]
        words += {end.epoch: str(end) for _, end in self.runs}.values()
        return " ".join(words).encode()

    def has(self, position: Position, call: int) -> bool:
        """True if this call of the method for a message is known to be done."""
        if position == self.last:
            return call <= self.calls and call not in self.failed
        return any(first <= position <= end and first.epoch == end.epoch for first, end in self.runs)

    def unsure_until(self, position: Position) -> Position | None:
        """The end of the messages around this one of which it is not known which were handled; None if it is known."""
        if position == self.last:
            return None
        if position <= self.unknown_until:
            return self.unknown_until
        return next((end for first, end in self.runs if first <= position <= end and first.epoch != end.epoch), None)

    def with_done(self, position: Position, call: int) -> Note:
        """This note, with one more call. Those that it passes over are still to be done."""
        calls, failed = (self.calls, self.failed) if position == self.last else (0, frozenset())
        failed = failed.union(range(calls + 1, call)) - {call}
        if position == self.last:
            return Note(self.runs, self.unknown_until, position, max(call, self.calls), failed)
        runs: list[tuple[Position, Position]] = []
        for first, end in sorted(self.runs if self.has(position, 1) else (*self.runs, (position, position))):
            if runs and first.sequence == runs[-1][1].sequence + 1 and first.epoch == runs[-1][0].epoch:
                runs[-1] = runs[-1][0], end
            else:
                runs.append((first, end))
        if len(runs) > RUNS_MAX:  # joining two across epochs forgets less than dropping the oldest
            for place, ((first, before), (after, end)) in enumerate(pairwise(runs[:-1])):
                if after.sequence == before.sequence + 1:
                    runs[place : place + 2] = [(first, end)]
                    break
        unknown_until = max(self.unknown_until, runs.pop(0)[1]) if len(runs) > RUNS_MAX else self.unknown_until
        return Note(tuple(runs), unknown_until, position, call, failed)


class MessageCall(NamedTuple):
    """One call of the method for a message."""

    number: int
    arguments: object


def _are_equal(one: object, other: object) -> bool:
    with suppress(Exception):  # arrays, for example, can't say
        return one == other
    return False


class MessageNotes:
    """The notes of one activation."""

    def __init__(self, session: StateSession, stored: Mapping[str, bytes]) -> None:
        """`stored` are all values that were loaded."""
        self._session = session
        self._notes = {name: Note.of(value) for name, value in stored.items() if name.startswith(PREFIX)}
        self._headers: Headers | None = None
        self._call = 0
        """Calls of the method so far in the turn with these headers. A subclass may make several. Turns of
        `on_receive` never run beside each other, so one count is enough."""
        self._earlier: dict[str | None, tuple[object, int, dict[int, MessageCall]]] = {}
        """Headers, count and failed calls of the last message of other topics: a later callback may go on with it."""
        self._failed: dict[int, MessageCall] = {}
        """The calls of that turn that have failed, by their numbers."""
        self._has_warned_of_forward = False
        self.one_at_a_time = asyncio.Lock()
        """Held by a step that notes a message: its note is made when it begins, and must still be true when written."""
        self._warned_at: tuple[str, int] | None = None
        """Topic and number of the last message that was skipped without being known. One line is logged for a run."""

    def count_call(self, arguments: object) -> MessageCall:
        """Number a call of the method. Another attempt of a failed call gets the number of that one."""
        headers = self._session.context.headers
        if headers is not self._headers:
            if self._headers is not None:
                self._earlier[self._headers.get(TOPIC_HEADER)] = self._headers, self._call, self._failed
            earlier, count, failed = self._earlier.pop(headers.get(TOPIC_HEADER), (None, 0, {}))
            if len(self._earlier) > TOPICS_MAX:
                del self._earlier[next(iter(self._earlier))]
            self._call, self._failed = (count, failed) if earlier is headers else (0, {})
            self._headers = headers
        for call in self._failed.values():
            if _are_equal(call.arguments, arguments):
                return self._failed.pop(call.number)
        self._call += 1
        return MessageCall(self._call, arguments)

    def note_failed(self, calls: Iterable[MessageCall]) -> None:
        for call in calls:
            self._failed[call.number] = call

    async def begin(self, message: TopicMessage, call: int, *, is_inner: bool) -> bool:
        """Note, in the atomic step that the running code is in, that a message is handled. False: it was before.

        `is_inner`: the step has begun before this call. StateConflictError when the database doesn't know the note any
        more: the grain starts again with what is stored.
        """
        name, position = PREFIX + encoded(message.topic), Position(message.epoch, message.sequence)
        await self._session.settle_note(name, has_begun=is_inner)
        known = self._notes.get(name, Note())
        is_done = known.has(position, call)
        unsure_until = None if is_done else known.unsure_until(position)
        if unsure_until is not None and (outcome := self._session.context.headers.get(DEAD_LETTER_HEADER)):
            if outcome == Outcome.MAY_HAVE_RUN.name:
                raise StateError(
                    f"Cannot tell whether {self._session.what} has applied message {position} of {message.topic!r}: "
                    "its delivery was interrupted, and it is older than the grain's deduplication records. Check the "
                    "grain's state, and publish the message again if it is missing"
                )
            unsure_until = None  # the dead letter shows that the message was not applied
        if is_done or unsure_until is not None:
            await self._session.check_stored(name)
            if unsure_until is not None and call == 1:
                self._warn(message, unsure_until)
            elif is_done:
                self._warn_if_forwarded(message)
            return False
        values: dict[str, bytes | None] = {name: bytes(known.with_done(position, call))}
        if name not in self._notes and len(self._notes) >= TOPICS_MAX:
            values[next(iter(self._notes))] = None

        def saved() -> None:
            for one, value in values.items():
                note = self._notes.pop(one, known)  # another turn may have changed it meanwhile
                if value is not None:
                    self._notes[one] = note.with_done(position, call)

        changes = Changes(values=values, saved=saved)
        changes.handled.append((name, position, call))
        await self._session.save(changes)
        return True

    def complete(self, changes: Changes) -> None:
        """Let the notes of a step have all of its calls."""
        notes: dict[str, Note] = {}
        for name, position, call in changes.handled:
            notes[name] = notes.get(name, self._notes.get(name, Note())).with_done(position, call)
        changes.values.update({name: bytes(note) for name, note in notes.items() if name in changes.values})

    def _warn_if_forwarded(self, message: TopicMessage) -> None:
        """Warn once: the note can't tell a redelivery from the copy of another subscriber."""
        if not self._has_warned_of_forward and isinstance(self._session.context._sender, PassedOnReply):
            self._has_warned_of_forward = True
            log.warning(
                "topic messages skipped", grain=self._session.what, topic=message.topic, first=message.position,
                reason="a forwarded message was handled before. To count it for each subscriber, call a method",
            )  # fmt: skip

    def _warn(self, message: TopicMessage, until: Position) -> None:
        if self._warned_at != (message.topic, message.sequence - 1):
            log.warning(
                "topic messages skipped", grain=self._session.what, topic=message.topic, first=message.position,
                until=str(until), reason="the grain no longer knows whether it has handled them",
            )  # fmt: skip
        self._warned_at = message.topic, message.sequence
