"""Losses of at-most-once subscribers after the activation of their topic has ended.

A topic counts and logs what its subscribers report as lost. When it ends, their processes may still have thousands of
its messages, and most often handle them all. So the topic names the deliveries that it leaves open (`EndNotices`), and
each process counts for itself what becomes of them (`Losses`). A loss is counted on one side only.

A process also counts what is lost of overdue deliveries (`subscriber_queue`), which the topic waits for no longer.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Container, Iterable, Sequence
from typing import TYPE_CHECKING, Final, NamedTuple, TypeAlias

from dbgrains.pubsub.messages import OpenDelivery, Report

if TYPE_CHECKING:
    from dbgrains.pubsub.runtime import TopicRuntime

NOTICE_COUNT_MAX: Final = 1_000
"""Subscribers, of all its deliveries, after which a notice is sent and the next one begun."""

REPORTED_MAX: Final = 10_000
"""Reported losses that a process remembers, the latest ones."""

DeliveryKey: TypeAlias = tuple[str, int, int]
"""The topic, the epoch of the activation that sent a delivery, and its id."""


class EndNotices:
    """Tells the processes of subscribers which deliveries a topic that ends leaves open."""

    def __init__(self, topic: str, epoch: int, runtime: TopicRuntime) -> None:
        self._topic = topic
        self._epoch = epoch
        self._runtime = runtime
        self._by_place: dict[tuple[str, str], list[OpenDelivery]] = {}
        self._count = 0

    def add(self, place: tuple[str, str], delivery_id: int, indexes: Sequence[int]) -> None:
        """Name at-most-once subscribers of a delivery that were not reported. `send` must follow."""
        if indexes:
            self._by_place.setdefault(place, []).append(OpenDelivery(delivery_id, indexes))
            self._count += len(indexes)
            if self._count >= NOTICE_COUNT_MAX:
                self.send()

    def send(self) -> None:
        by_place, self._by_place, self._count = self._by_place, {}, 0
        for place, left_open in by_place.items():
            self._runtime.tell(place, Report(self._topic, self._epoch, (), left_open))


class Loss(NamedTuple):
    """Messages of one delivery that one subscriber did not handle."""

    place: int
    """The index of the subscriber in the delivery."""

    local_id: str
    epoch: int
    sequence: int
    missing: int
    error_type: str
    text: str


class Losses:
    """Counts and logs what subscribers of this process lose of deliveries that were left open, or are overdue."""

    def __init__(self, runtime: TopicRuntime) -> None:
        self._runtime = runtime
        self._reported: OrderedDict[DeliveryKey, list[Loss]] = OrderedDict()
        self._reported_count = 0

    def note_reported(self, key: DeliveryKey, losses: Sequence[Loss]) -> None:
        """Remember losses that were reported: the topic may end before the report arrives."""
        self._reported.setdefault(key, []).extend(losses)
        self._reported_count += len(losses)
        while self._reported_count > REPORTED_MAX:
            self._reported_count -= len(self._reported.popitem(last=False)[1])

    def count_reported(self, key: DeliveryKey, indexes: Container[int]) -> None:
        """Count the losses of these subscribers whose report has come too late."""
        losses = self._reported.pop(key, ())
        self._reported_count -= len(losses)
        self.count(key[0], losses, indexes)

    def count(self, topic: str, losses: Iterable[Loss], indexes: Container[int]) -> None:
        """Count and log the losses of these subscribers."""
        runtime = self._runtime
        for loss in losses:
            if loss.place in indexes and loss.missing:
                runtime.statistics.failed += loss.missing
                about = {
                    "topic": topic, "epoch": loss.epoch, "subscriber": loss.local_id, "sequence": loss.sequence,
                    "count": loss.missing, "text": loss.text[:200],
                }  # fmt: skip
                runtime.summary.warning(
                    "topic messages not delivered", about, member=runtime.system.id, error=loss.error_type
                )
