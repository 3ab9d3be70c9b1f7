"""Rules for redelivery, batches and gaps: functions on values, without I/O.

After a delivery that an at-least-once subscriber has not handled:

    the subscriber failed or didn't answer, attempts left     Retry after a pause that doubles
    the subscriber failed or didn't answer, no attempts left  GiveUp on the one message on which it failed
    its process can't decode a message, no attempts left      GiveUp on that message
    the subscriber can't be reached, no attempts left         GiveUp on the rest of the batch
    the message could not leave for a grain that was found    Retry, and nothing is counted
    the grain had ended when the message came                 Retry, and nothing is counted
    the subscriber's start or turn lacked a database          Retry, and nothing is counted
    the message was lost with its process or connection       Retry, and no attempt is counted
    that has happened `LOSSES_MAX` times in a row             GiveUp on the one message that may be the cause

Attempts are counted at one position: after a message was handled the count begins anew. Deliveries that were under way
to a subscriber at the same time fail together, and count as one.

After a batch that a producer could not publish, by the decision of its error handler:

    decision                        the batch                       the producer
    FAIL_BATCH_AND_STOP (default)   fails                           stops, and all other messages fail
    FAIL_BATCH_AND_CONTINUE         fails                           goes on with the next batch
    RETRY_BATCH_IMMEDIATELY         is published again              waits for it
    retry_batch_after(seconds)      is published again after that   waits for it

A producer that closes goes on like this for as long as closing may take.

A topic numbers its messages without holes while one activation lives; that life is the *epoch*. An activation that ends
in good order leaves its last number to the next one. After an activation that died, numbers begin at 1 again, and the
number of lost messages is unknown.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from math import inf
from typing import Final, TypeAlias

from dbgrains.config.topics import BatchAction as BatchAction
from dbgrains.config.topics import PublishingErrorDecision as PublishingErrorDecision

LOSSES_MAX: Final = 8
"""Times in a row that the same message may be lost on the way. One that ends each process would end all of them."""


@dataclass(frozen=True, slots=True)
class Retry:
    """Send the messages again after this long."""

    after_s: float


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Move so many messages to the dead-letter topic and go on behind them."""

    count: int


Next: TypeAlias = Retry | GiveUp


def after_failure(
    attempts: int,
    left: int,
    *,
    is_about_one: bool,
    attempts_max: int,
    retry_min_s: float,
    retry_max_s: float,
    jitter: float,
) -> Next:
    """The next step after failure number `attempts`, with `left` messages from that position to the batch's end.

    `is_about_one`: the failure was about the first of them only. `jitter` is a random number from [0, 1).
    """
    if attempts >= attempts_max:
        return GiveUp(1 if is_about_one else left)
    return Retry(_pause_s(attempts, retry_min_s, retry_max_s, jitter))


def longest_s(*, timeout_s: float, attempts_max: int, retry_min_s: float, retry_max_s: float, limit_s: float) -> float:
    """Longest time until a message is handled or given up, at `timeout_s` an attempt; `limit_s` at most."""
    total_s = timeout_s
    for attempts in range(1, attempts_max):
        if total_s >= limit_s:
            break
        total_s += _pause_s(attempts, retry_min_s, retry_max_s, 1.0) + timeout_s
    return min(total_s, limit_s)


def _pause_s(attempts: int, retry_min_s: float, retry_max_s: float, jitter: float) -> float:
    return min(retry_max_s, retry_min_s * 2.0 ** min(attempts - 1, 32)) * (0.75 + 0.5 * jitter)


@dataclass(frozen=True, slots=True)
class RetryBatch:
    """Publish the batch again after this long."""

    after_s: float


@dataclass(frozen=True, slots=True)
class FailBatch:
    """Fail the messages of the batch; with `stops` all others of the producer too."""

    stops: bool


AfterError: TypeAlias = RetryBatch | FailBatch


def after_error(decision: PublishingErrorDecision, *, left: int, left_s: float = inf) -> AfterError:
    """The next step for a batch of which `left` messages were not cancelled.

    `left_s` is the time in which it can still be published. A batch whose next attempt would come later fails now.
    """
    match decision.action:
        case BatchAction.FAIL_AND_STOP:
            return FailBatch(stops=True)
        case BatchAction.RETRY if left and decision.delay_s < left_s:
            return RetryBatch(decision.delay_s)
        case _:
            return FailBatch(stops=False)


def batch_length(sizes: Iterable[int], count_max: int, bytes_max: int) -> int:
    """Number of the waiting messages that belong to the next batch; at least one if any waits.

    A single message that is larger than a batch may be has a batch of its own.
    """
    total = count = 0
    for size in sizes:
        total += size
        if count >= count_max or (count and total > bytes_max):
            break
        count += 1
    return count


@dataclass(frozen=True, slots=True, order=True)
class Position:
    """The place of a message in its topic. As text it is `<epoch>-<sequence>`."""

    epoch: int
    sequence: int

    @classmethod
    def of(cls, text: str) -> Position:
        """The position that `text` names. ValueError if it names none."""
        epoch, hyphen, sequence = text.partition("-")
        if not (hyphen and epoch.isdecimal() and sequence.isdecimal() and text.isascii() and len(text) <= 40):
            raise ValueError(f"not the position of a message: {text!r:.80}")
        return cls(int(epoch), int(sequence))

    def __str__(self) -> str:
        return f"{self.epoch}-{self.sequence}"


@dataclass(frozen=True, slots=True)
class TopicGap:
    """Event on the event stream of the subscriber's process: messages of a topic did not come, and will not."""

    topic: str
    subscriber: str
    """The local part of the subscriber's PID; "cluster.messages" for a reader without a subscription."""

    epoch: int
    """Epoch of the message that showed the gap."""

    sequence: int
    """Number of the message that showed the gap: the first one after it."""

    missing: int | None
    """Number of missing messages; None when the topic's earlier activation died, and the number is unknown."""


def gap_before(last: Position | None, epoch: int, sequence: int) -> tuple[bool, int | None]:
    """Return what is missing between `last` and the message `sequence` of `epoch`, and how many if known.

    Nothing is missing before the first message that a subscriber gets, nor before one that it got already.
    """
    if last is None or sequence == last.sequence + 1:
        return False, 0
    if epoch != last.epoch:
        return True, None
    missing = sequence - last.sequence - 1
    return missing > 0, max(0, missing)
