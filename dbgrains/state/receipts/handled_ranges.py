"""The record of which messages of one topic a grain has handled, and its stored form. No I/O.

A message's *position* is `<epoch>-<sequence>`. The epoch grows with each activation of the topic, and the sequence
numbers of a new epoch may continue or restart.

One "handled up to here" position would not do: a grain may subscribe again from an earlier position, and must then get
the messages that it never had. So the record lists ranges. It is stored as words, separated by spaces:

    7-3..7-9    a range of handled messages. The oldest range comes first
    ..6-20      up to 6-20, it is no longer known which messages were handled
    7-9*3       7-9 was recorded last, and the highest handler call that is done for it is number 3
    !2          but call 2 is not done
    7-5/3/2     7-5 may be unfinished: its highest done call is 3, and 2 is not done
    ?7-4        up to 7-4, it is no longer known which messages are unfinished
    7-9         the last handled message of epoch 7. It is only read, and only in a record without ranges
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from itertools import pairwise
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dbgrains.pubsub.rules import Position

RANGES_MAX: Final = 16
"""Ranges that are retained per topic. The whole record is written with every message, so it must stay small."""

UNFINISHED_MAX: Final = 64
"""Earlier messages per topic whose single calls are retained. Such a message may have failed between two transactions
of its handler. The redelivery of an older one fails.
"""

BEFORE_ALL_MESSAGES: Final = Position(0, 0)


class Range(msgspec.Struct, frozen=True, order=True, gc=False):
    """The messages from `first` to `last`, both included."""

    first: Position
    last: Position

    @property
    def is_exact(self) -> bool:
        """True if every position in the range was handled.

        That is certain only within one epoch. Joining 1-5 and 2-6 gives 1-5..2-6, which also covers 2-1: a message that
        the grain never had, if epoch 2 restarted its numbers.
        """
        return self.first.epoch == self.last.epoch


class DoneCalls(NamedTuple):
    """The handler calls that are done for one message: all up to `highest`, except `missing`."""

    highest: int = 0
    missing: frozenset[int] = frozenset()

    def has(self, call: int) -> bool:
        return call <= self.highest and call not in self.missing

    def with_done(self, call: int) -> DoneCalls:
        """Recording call 4 right after call 1 leaves 2 and 3 missing."""
        if call == 1 and self.highest <= 1:
            return _ONLY_CALL_DONE
        return DoneCalls(max(call, self.highest), self.missing.union(range(self.highest + 1, call)) - {call})


_ONLY_CALL_DONE: Final = DoneCalls(highest=1)
_NONE_UNFINISHED: Final[Mapping[Position, DoneCalls]] = frozendict()
"""Nearly all records have these two values, so they share them."""


class HandledRanges(msgspec.Struct, frozen=True, gc=False):
    """The messages of one topic that a grain has handled, as ranges of positions such as `7-3` (epoch 7, message 3).
    A message may cause several numbered *calls* of the handler, which are tracked until it is known to be finished. The
    record's size is limited, so it drops old entries, and remembers up to which position it can no longer tell.

    It is immutable, so that a transaction that fails has nothing to undo.
    """

    ranges: tuple[Range, ...] = ()
    """Oldest first."""
    unknown_until: Position = BEFORE_ALL_MESSAGES
    """Messages up to here may have been handled although no range has them."""

    # One message can cause several handler calls, each with its own write (see `call_numbers`). Single calls are
    # tracked for the message that was recorded last, and for earlier ones whose handler is not known to have finished:
    # they may return as dead letters. Any other message in `ranges` counts as completely handled.
    latest: Position = BEFORE_ALL_MESSAGES
    latest_calls: DoneCalls = DoneCalls()
    is_latest_finished: bool = False
    """Not stored, because a handler finishes after its last write."""
    unfinished: Mapping[Position, DoneCalls] = _NONE_UNFINISHED
    calls_unknown_until: Position = BEFORE_ALL_MESSAGES
    """The newest message that was dropped from `unfinished`."""

    @classmethod
    def of(cls, value: bytes) -> HandledRanges:
        """Parse a stored record, such as `7-3..7-9 ..6-20 7-9*3 !2`. Each word is one fact."""
        ranges = []
        epoch_ends = []
        unknown_until = calls_unknown_until = latest = BEFORE_ALL_MESSAGES
        highest_done_call = 1
        undone_calls = set()
        unfinished = {}
        for word in value.decode(errors="replace").split():
            with suppress(ValueError):  # skip unknown words, so that a later release can add some
                if word.startswith(".."):  # ..6-20: messages up to here may or may not be handled
                    unknown_until = Position.of(word.removeprefix(".."))
                elif ".." in word:  # 7-3..7-9: these messages are handled
                    first, last = word.split("..")
                    ranges.append(Range(Position.of(first), Position.of(last)))
                elif word.startswith("!"):  # !2: call 2 for the latest message is not done
                    undone_calls.add(int(word.removeprefix("!")))
                elif word.startswith("?"):  # ?7-4: messages up to here may be only partly handled
                    calls_unknown_until = Position.of(word.removeprefix("?"))
                elif "/" in word:  # 7-5/3/2: an earlier message has its calls up to 3 done, except 2
                    position, highest, *missing = word.split("/")
                    unfinished[Position.of(position)] = DoneCalls(int(highest), frozenset(map(int, missing)))
                elif "*" in word:  # 7-9*3: the latest message, and its highest call that is done
                    position, call = word.split("*")
                    latest, highest_done_call = Position.of(position), int(call)
                else:  # 7-9: the last handled message of epoch 7, which is all that earlier releases store
                    epoch_ends.append(Position.of(word))
        if not ranges:
            # An earlier release wrote this. It recorded how far the grain had come, but not what it had missed.
            return cls(unknown_until=max(epoch_ends, default=BEFORE_ALL_MESSAGES))
        latest_calls = DoneCalls(highest_done_call, frozenset(undone_calls))
        return cls(
            tuple(ranges),
            unknown_until,
            latest,
            _ONLY_CALL_DONE if latest_calls == _ONLY_CALL_DONE else latest_calls,  # shared, to save memory
            unfinished=unfinished or _NONE_UNFINISHED,
            calls_unknown_until=calls_unknown_until,
        )

    def __bytes__(self) -> bytes:
        """The stored form: one word per fact. Readers skip unknown words, so a later release can add some.

        `7-3..7-9 ..6-20 7-9*3 !2` means: messages 7-3 to 7-9 are handled, and those up to 6-20 may be. The latest
        message, 7-9, has its calls up to 3 done, except call 2.
        """
        words = [f"{span.first}..{span.last}" for span in self.ranges]
        if self.unknown_until != BEFORE_ALL_MESSAGES:
            words.append(f"..{self.unknown_until}")
        words.append(f"{self.latest}*{self.latest_calls.highest}")
        words += [f"!{call}" for call in sorted(self.latest_calls.missing)]
        for position, calls in self.unfinished.items():  # as in 7-5/3/2: position, highest call, missing calls
            words.append("/".join(map(str, (position, calls.highest, *sorted(calls.missing)))))
        if self.calls_unknown_until != BEFORE_ALL_MESSAGES:
            words.append(f"?{self.calls_unknown_until}")  # messages up to here may be only partly handled
        return " ".join(words).encode()

    def has(self, position: Position, call: int) -> bool:
        """True if handler call number `call` for the message at `position` is known to be done."""
        calls = self._calls_of(position)
        return self._is_in_exact_range(position) if calls is None else calls.has(call)

    def may_be_partly_handled(self, position: Position) -> bool:
        """True if the record may have dropped the single calls of this message."""
        if position > self.calls_unknown_until or self._calls_of(position) is not None:
            return False
        return self._is_in_exact_range(position) or self.uncertain_until(position) is not None

    def _calls_of(self, position: Position) -> DoneCalls | None:
        return self.latest_calls if position == self.latest else self.unfinished.get(position)

    def _is_in_exact_range(self, position: Position) -> bool:
        return any(span.first <= position <= span.last and span.is_exact for span in self.ranges)

    def spans(self, position: Position) -> bool:
        """True if a range has the epoch and the sequence number of this message.

        It was then handled, unless the topic has restarted its numbers and they have lined up by chance.
        """
        return any(
            span.first <= position <= span.last and span.first.sequence <= position.sequence <= span.last.sequence
            for span in self.ranges
        )

    def uncertain_until(self, position: Position) -> Position | None:
        """If the record cannot tell whether this message was handled, return where that doubt ends. Otherwise None."""
        if self._calls_of(position) is not None:
            return None
        if position <= self.unknown_until:
            return self.unknown_until
        for span in self.ranges:
            if not span.is_exact and span.first <= position <= span.last:
                return span.last
        return None

    def with_done(self, position: Position, call: int) -> HandledRanges:
        """Return a copy in which handler call number `call` for the message at `position` is done.

        That message becomes the `latest`. If the record gets too large, its oldest entries are dropped.
        """
        calls = (self._calls_of(position) or DoneCalls()).with_done(call)
        if position == self.latest:  # a further call for the same message
            return replace(self, latest_calls=calls, is_latest_finished=False)

        ranges = list(self.ranges)
        if not self._is_in_exact_range(position):
            ranges.append(Range(position, position))
        ranges = _join_within_epochs(ranges)

        # If there are too many ranges, some knowledge has to go. Joining two puts only those two in doubt, so try that
        # first. Dropping the oldest also puts every message before it in doubt.
        unknown_until = self.unknown_until
        if len(ranges) > RANGES_MAX:
            _join_one_pair_across_epochs(ranges)
        if len(ranges) > RANGES_MAX:
            oldest = ranges.pop(0)
            unknown_until = max(unknown_until, oldest.last)

        # If the handler of the previous message may have failed halfway, that message can return as a dead letter. So
        # keep its calls, of which only the missing ones must run then.
        unfinished = dict(self.unfinished)
        unfinished.pop(position, None)
        if self.latest != BEFORE_ALL_MESSAGES and not self.is_latest_finished:
            unfinished[self.latest] = self.latest_calls
        calls_unknown_until = self.calls_unknown_until
        if len(unfinished) > UNFINISHED_MAX:
            evicted = min(unfinished)
            del unfinished[evicted]
            calls_unknown_until = max(calls_unknown_until, evicted)  # such old dead letters are rejected from now on
        return HandledRanges(
            tuple(ranges),
            unknown_until,
            position,
            calls,
            unfinished=unfinished or _NONE_UNFINISHED,
            calls_unknown_until=calls_unknown_until,
        )

    def with_latest_finished(self) -> HandledRanges:
        """Return a copy that drops the single calls of the latest message when it records another one."""
        return replace(self, is_latest_finished=True)


def _are_consecutive(earlier: Range, later: Range) -> bool:
    """True if the sequence numbers of `later` continue those of `earlier`, in whatever epoch."""
    return later.first.sequence == earlier.last.sequence + 1


def _join_within_epochs(ranges: Iterable[Range]) -> list[Range]:
    """Sort the ranges, and join neighbors that start in the same epoch: 7-1..7-3 and 7-4..7-4 become 7-1..7-4."""
    joined: list[Range] = []
    for span in sorted(ranges):
        if joined and _are_consecutive(joined[-1], span) and joined[-1].first.epoch == span.first.epoch:
            joined[-1] = Range(joined[-1].first, span.last)
        else:
            joined.append(span)
    return joined


def _join_one_pair_across_epochs(ranges: list[Range]) -> None:
    """Join the oldest two consecutive ranges in place, if there are any: 7-1..7-3 and 8-4..8-6 become 7-1..8-6.

    The result is not exact. So the newest range is left alone, because redeliveries usually fall into that one.
    """
    for index, (earlier, later) in enumerate(pairwise(ranges[:-1])):
        if _are_consecutive(earlier, later):
            ranges[index : index + 2] = [Range(earlier.first, later.last)]
            return
