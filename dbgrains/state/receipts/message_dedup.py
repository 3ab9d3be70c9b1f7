"""Deduplicates topic messages for an `on_receive` that is a `@transaction`.

A grain stores one record per topic, under the name `@topic <topic>`, which says what messages it has handled. The
record is saved in the same write as the grain's state. So either the handler's changes and the record are both stored,
and a redelivery is skipped, or neither is, and a redelivery runs.

An activation loads its records, so beyond `TOPICS_MAX` the least recently used one is *archived*: it becomes an entry
among the grain's idempotency keys, which is read on demand and expires. A handler that deletes its grain archives the
record of its own topic.

Start with `MessageReceipt`. `handled_ranges` has the record, and `call_numbers` tells apart several handler calls for
one message.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final
from urllib.parse import unquote

import msgspec

from dbgrains.actor.reply import PassedOnReply
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.grains.method import IS_TRANSACTION
from dbgrains.errors import NonRetryableError, Outcome, StateError
from dbgrains.logs.logger import get_logger
from dbgrains.model.headers import DEAD_LETTER_HEADER, FORWARDER_HEADER
from dbgrains.model.identity import encoded
from dbgrains.pubsub.messages import REDELIVERED_TOPIC, TopicMessage
from dbgrains.pubsub.persistence.retention import DEAD_LETTERS_KEEP_S
from dbgrains.pubsub.receiver.acknowledgement import AckSender, MessageAck
from dbgrains.pubsub.receiver.batch_results import MAY_HAVE_RUN
from dbgrains.pubsub.rules import Position
from dbgrains.pubsub.slot import PUBSUB
from dbgrains.state.commit.changes import Changes, HandledCall
from dbgrains.state.receipts.call_numbers import CallNumbers, MessageCall
from dbgrains.state.receipts.handled_ranges import HandledRanges
from dbgrains.state.receipts.receipt import Duplicate, Receipt
lazy from dbgrains.pubsub.topics import Topics
lazy from dbgrains.state.commit.transaction import Transaction
lazy from dbgrains.state.session import StateSession

PREFIX: Final = "@topic "
"""The prefix of the records' names. They cannot collide with the name of a state, which never contains a space."""

TOPICS_MAX: Final = 1_000
"""Records per grain that are not archived."""

_NOTHING_HANDLED: Final = HandledRanges()

log = get_logger(__name__)


class MessageReceipt(Receipt):
    """Records one call of `on_receive` for the current topic message."""

    _call: MessageCall | None = None

    def __init__(self, session: StateSession, arguments: object) -> None:
        self._session, self._arguments = session, arguments
        self._headers = session.context.headers

    @property
    def is_current(self) -> bool:
        return self._session.context.headers is self._headers

    async def find(self) -> Duplicate | None:
        messages, message = self._session.messages, TopicMessage.of(self._session.context)
        assert message is not None
        # A subclass may call the handler several times for one message. Each call is numbered, and applied once.
        call = self._call = messages.call_numbers.next_call(self._headers, self._arguments)
        return await messages.record_delivery(message, call.number)

    def failed(self, error: BaseException) -> None:
        if self._call is not None:
            self._session.messages.call_numbers.record_failed(self._call)


def handles_message(block: Transaction) -> bool:
    """True if `block`, or one around it, records that a topic message is handled."""
    return any(isinstance(opened._receipt, MessageReceipt) for opened in block._open_blocks())


def _forwarder(session: StateSession) -> str | None:
    """The subscriber that has forwarded the current message, if one has."""
    sender = session.context.mailbox_sender()
    return session.context.headers.get(FORWARDER_HEADER, sender._actor if isinstance(sender, PassedOnReply) else None)


class HandledMessages:
    """The deduplication records of one active grain: one per topic, with the positions of the messages it has handled.
    An override of `on_receive` may call the transactional handler several times for one message, and fail in between.
    So a record also lists the numbered *calls* that are done, until the whole handler is known to have succeeded.
    """

    __slots__ = ("_archived", "_forwarded", "_last_acks", "_saved", "_session", "_skip_warnings", "call_numbers")

    def __init__(self, session: StateSession, stored: Mapping[str, bytes]) -> None:
        """Pick the records out of `stored`, the values that the grain has loaded."""
        self._session = session
        self._saved = {name: HandledRanges.of(value) for name, value in stored.items() if name.startswith(PREFIX)}
        """The records by name. One changes only after its write has succeeded, and then moves to the end."""
        self._archived: tuple[str, HandledRanges] | None = None
        """The name and record that were last read from the archive."""
        self._forwarded: dict[tuple[str, str], HandledRanges] | None = None
        """The forwarded messages that this activation has applied, by record name and forwarding subscriber."""
        self._last_acks: dict[str, tuple[Position, MessageAck]] = {}
        """The last delivery for each record, if the handler may make several calls."""
        self._skip_warnings: _SkipWarnings | None = None
        self.call_numbers = CallNumbers(TOPICS_MAX)

    @classmethod
    def load(cls, session: StateSession, stored: Mapping[str, bytes]) -> HandledMessages | None:
        """The records in a grain's loaded values. None if it has handled no message."""
        return cls(session, stored) if any(name.startswith(PREFIX) for name in stored) else None

    @property
    def _warnings(self) -> _SkipWarnings:
        if self._skip_warnings is None:
            self._skip_warnings = _SkipWarnings(self._session)
        return self._skip_warnings

    async def record_delivery(self, message: TopicMessage, call: int) -> Duplicate | None:
        """Record handler call number `call` for `message` in the open block, unless it is a duplicate.

        Returns None if the handler must run. Raises if neither running nor skipping it is safe.

        A record has a limited size and drops old positions, so a message is a duplicate, new, or too old to tell.
        """
        name = PREFIX + encoded(message.topic)
        position = Position(message.epoch, message.sequence)
        if name not in self._saved:
            entry = await self._session.find_key(name, 0.0)  # empty if the grain has been deleted since
            self._archived = (name, HandledRanges.of(msgspec.msgpack.decode(entry)[0])) if entry else None
        record = self._record(name)
        # First shrink the record: once the handler of its latest message has succeeded, that message's calls need no
        # tracking. With one call, the commit proves the success. With several, `_track_delivery` remembers each
        # delivery, and returns the position of the previous one if its handler has succeeded.
        is_latest_finished = self._makes_one_call() or self._track_delivery(name, position) == record.latest
        if is_latest_finished and name in self._saved:
            record = self._saved[name] = record.with_latest_finished()
        elif is_latest_finished and record.ranges:
            self._archived = name, (record := record.with_latest_finished())

        # A redelivered dead letter has failed before, perhaps halfway. If the record no longer lists which calls were
        # done, running it could repeat some, and skipping it could lose others.
        if DEAD_LETTER_HEADER in self._session.context.headers and record.may_be_partly_handled(position):
            raise StateError(
                f"Cannot tell which parts of message {position} of {message.topic!r} {self._session.what} has applied: "
                "it is older than the grain's deduplication records. Check the grain's state, and publish the missing "
                "parts again"
            )

        if record.has(position, call):
            for other, applied in self._other_forwarders(name).items():
                if applied.has(position, 1):  # so this is no redelivery
                    raise NonRetryableError(
                        f"{self._session.what} applies message {position} of {message.topic!r} only once, and {other} "
                        "has forwarded it too. Call a method instead of forwarding"
                    )
            await self._confirm_before_skipping(name)
            self._warnings.skipped_duplicate(message)
            return Duplicate()

        # A message that is too old to tell does not run, because that could apply it twice.
        uncertain_until = record.uncertain_until(position)
        if uncertain_until is not None and not self._is_unapplied_dead_letter(message.topic, position):
            # A forwarder or an override may leave gaps on purpose. Then an ordinary redelivery can be this old too.
            # But the gaps of one forwarder may be the messages of another, which lags.
            gets_all = self._makes_one_call() and isinstance(self._session.context.mailbox_sender(), AckSender)
            if (gets_all or self._other_forwarders(name)) and not record.spans(position):
                raise NonRetryableError(
                    f"Cannot tell whether {self._session.what} has applied message {position} of {message.topic!r}: "
                    "it is older than the grain's deduplication records. Check the grain's state, and publish the "
                    "message again if it is missing",
                    details=MAY_HAVE_RUN,
                )
            await self._confirm_before_skipping(name)
            if call == 1:  # one warning per message is enough
                self._warnings.skipped_uncertain(message, uncertain_until)
            return Duplicate()

        await self._session.save(self._changes_to_record(name, position, call))
        return None

    def _record(self, name: str) -> HandledRanges:
        if name in self._saved:
            return self._saved[name]
        return self._archived[1] if self._archived is not None and self._archived[0] == name else _NOTHING_HANDLED

    def _other_forwarders(self, name: str) -> dict[str, HandledRanges]:
        """If the current message was forwarded, what this activation has applied from the topic's other subscribers."""
        if not self._forwarded or (own := _forwarder(self._session)) is None:
            return {}
        return {other: applied for (topic, other), applied in self._forwarded.items() if topic == name and other != own}

    def _remember_forwarded(self, key: tuple[str, str], position: Position) -> None:
        forwarded = self._forwarded = self._forwarded or {}
        forwarded[key] = forwarded.pop(key, _NOTHING_HANDLED).with_latest_finished().with_done(position, 1)
        if len(forwarded) > TOPICS_MAX:
            del forwarded[next(iter(forwarded))]

    def _makes_one_call(self) -> bool:
        """True if the transaction is the whole handler. An override or an outer decorator may call it several times."""
        actor = self._session.context.actor
        if not isinstance(actor, GrainActor) or actor.grain is None:
            return False
        handler: Any = actor.grain.on_receive
        return hasattr(handler, IS_TRANSACTION) and not hasattr(handler.__wrapped__, IS_TRANSACTION)

    def _track_delivery(self, name: str, position: Position) -> Position | None:
        """Remember the current delivery. Return the position of the previous one, if its handler has succeeded.

        A handler ends after its last write, so only the acknowledgement (`ack`) of its message shows how it ended.
        """
        sender = self._session.context.mailbox_sender()
        previous = self._last_acks.pop(name, None)
        if not isinstance(sender, AckSender):  # the message was forwarded
            return None
        if len(self._last_acks) < TOPICS_MAX:
            self._last_acks[name] = position, sender.ack
        if previous is None:
            return None
        previous_position, ack = previous
        # Success shows in two ways. Normally the ack is completed without an error. But as an optimization, a handler
        # that succeeds without suspending leaves its ack untouched, and the next message gets the same object.
        was_reused = ack is sender.ack and previous_position != position
        was_acknowledged = ack.is_over and ack.error is None
        return previous_position if was_reused or was_acknowledged else None

    async def _confirm_before_skipping(self, name: str) -> None:
        """Raise StateConflictError if the database has lost the record `name`.

        Skipping acknowledges the message without a write, so no write would notice that its effects are lost too.
        """
        if name in self._saved:  # an archived record has just been read
            await self._session.check_stored(name)

    def _is_unapplied_dead_letter(self, topic: str, position: Position) -> bool:
        """True if the current message is a redelivered dead letter whose failure shows that it was not applied.

        Raises StateError for a dead letter that may have been applied: neither skipping nor running it is safe.
        """
        outcome = self._session.context.headers.get(DEAD_LETTER_HEADER)
        if not outcome:  # an ordinary delivery
            return False
        if outcome == Outcome.MAY_HAVE_RUN.name:
            raise StateError(
                f"Cannot tell whether {self._session.what} has applied message {position} of {topic!r}: "
                "its delivery was interrupted, and it is older than the grain's deduplication records. Check the "
                "grain's state, and publish the message again if it is missing"
            )
        return True

    def _changes_to_record(self, name: str, position: Position, call: int) -> Changes:
        """Build the write that adds a call to the record `name`. Our copy is updated only if that write succeeds."""
        record, forwarder = self._record(name), _forwarder(self._session)
        values: dict[str, bytes | None] = {name: bytes(record.with_done(position, call))}
        evicted = None
        if name not in self._saved and len(self._saved) >= TOPICS_MAX:
            evicted = next(iter(self._saved))
            values[evicted] = None  # deletes the stored value

        def on_saved() -> None:
            # Look the record up again, because other calls may have been saved since. Reinserting it moves it to the
            # end of the dict, where it is the last to be dropped.
            self._saved[name] = self._saved.pop(name, record).with_done(position, call)
            if evicted is not None:
                self._saved.pop(evicted, None)
                self._last_acks.pop(evicted, None)
            if forwarder is not None and call == 1:
                self._remember_forwarded((name, forwarder), position)

        changes = Changes(values=values, saved=on_saved)
        changes.handled.append(HandledCall(name, position, call))
        if evicted is not None:
            changes.add(self._archiving(evicted, self._saved[evicted]))
        return changes

    def keep_record(self, handled: Sequence[HandledCall], deletion: Changes) -> None:
        """Make `deletion` archive the record of the message that its transaction has `handled`.

        The topic may redeliver earlier messages too, which would otherwise bring the grain back.
        """
        for name, record in self._records_with(handled).items():
            deletion.add(self._archiving(name, record, deletion))

    def _archiving(self, name: str, record: HandledRanges, deletion: Changes | None = None) -> Changes:
        """Return the changes that archive a record for as long as its topic's messages or dead letters are retained."""
        context = self._session.context
        if self._session.supports_keys:
            topics, keep_s = PUBSUB.get(context.system.cluster), DEAD_LETTERS_KEEP_S
            if isinstance(topics, Topics):
                for topic in (unquote(name.removeprefix(PREFIX)), REDELIVERED_TOPIC):
                    keep_s = max(keep_s, topics._keep_s(topic) or 0.0)
            entry = msgspec.msgpack.encode([bytes(record)])
            return self._session.keys.adding(name, entry, keep_s, 0.0, deletion=deletion)
        context.system.summary.warning_once(
            "a grain handles too many topics, so a redelivered message may be applied twice",
            {"identity": context.identity},
            kind=context.kind,
            help=f"only {TOPICS_MAX:,} are deduplicated per grain, unless the state store has `drops_ranges = True`",
        )
        return Changes()

    def complete(self, changes: Changes) -> None:
        """Make the records in `changes` include every handler call of their transaction.

        Each call has computed its record from the saved one. Without this, only the last call would be stored.
        """
        for name, record in self._records_with(changes.handled).items():
            if name in changes.values:
                changes.values[name] = bytes(record)

    def _records_with(self, handled: Iterable[HandledCall]) -> dict[str, HandledRanges]:
        combined: dict[str, HandledRanges] = {}
        for name, position, call in handled:
            if name not in combined:
                combined[name] = self._record(name)
            combined[name] = combined[name].with_done(position, call)
        return combined


class _SkipWarnings:
    """Warns about skipped messages that the application may have wanted, without a line for each of them."""

    def __init__(self, session: StateSession) -> None:
        self._session = session
        self._has_warned_of_forwarding = False
        self._last_uncertain: TopicMessage | None = None

    def skipped_duplicate(self, message: TopicMessage) -> None:
        """Warn, once, if the duplicate was forwarded. A plain redelivery is normal.

        If an earlier activation has applied another subscriber's copy, this one looks like a redelivery.
        """
        if _forwarder(self._session) is not None and not self._has_warned_of_forwarding:
            self._has_warned_of_forwarding = True
            log.warning(
                "topic messages skipped", grain=self._session.what, topic=message.topic, first=message.position,
                reason="a forwarded message was already handled. To apply it once per subscriber, call a method",
            )  # fmt: skip

    def skipped_uncertain(self, message: TopicMessage, until: Position) -> None:
        """Warn of a message that is too old to tell. Of consecutive messages, only the first is logged."""
        last = self._last_uncertain
        follows_last = last is not None and last.topic == message.topic and last.sequence + 1 == message.sequence
        if not follows_last:
            log.warning(
                "topic messages skipped", grain=self._session.what, topic=message.topic, first=message.position,
                until=str(until), reason="the grain no longer knows whether it has handled them",
            )  # fmt: skip
        self._last_uncertain = message
