"""FailoverWatch: calls `on_gap` when the member of a non-persistent topic has died, even if nothing is published.

The subscriber's process tracks which member hosts the topic. When that member is gone, it asks the topic for its last
sequence number, which activates it elsewhere:

    the last number is   because                                          the gap is reported
    -------------------  -----------------------------------------------  -----------------------------
    0                    the numbers have restarted after a crash         now, before message 1
    higher               they have restarted, and messages are in flight  by the first of those
    higher               the topic has stopped gracefully                 only if messages are missing

A subscriber without any message from the dead activation cannot tell that the numbers have restarted. So it relies on
membership, which knows whether the member has announced its departure.
"""

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Final

from dbgrains.core.cluster.internals import internals
from dbgrains.errors import DbgrainsError
from dbgrains.model.identity import TOPIC_KIND, ClusterIdentity
from dbgrains.pubsub.messages import LOCAL
from dbgrains.pubsub.monitoring import LookAtTopic, TopicView
from dbgrains.pubsub.rules import Position
lazy from dbgrains.pubsub.runtime import TopicRuntime

CHECK_TIMEOUT_S: Final = 60.0
"""Time for a topic to fail over, and for its subscribers to finish their inboxes. Later, the next message reports."""

RETRY_S: Final = 0.5

GOSSIP_S: Final = 2.0
"""Time in which the departure of a member normally reaches every process."""

REQUESTS_MAX: Final = 50
"""Concurrent requests to topics."""


@dataclass(slots=True, eq=False)
class _WatchedTopic:
    name: str
    epoch: int = 0
    """The latest activation that this process knows of."""
    host_id: str = ""
    """The member of that activation. Empty until it is located."""
    subscribers: dict[str, None] = field(default_factory=dict)
    """The local ids of the actors that have an `on_gap`, as an ordered set."""
    is_being_checked: bool = False


class FailoverWatch:
    """Watches the non-persistent topics to which an actor of this process is subscribed with `on_gap`."""

    def __init__(
        self,
        runtime: TopicRuntime,
        record_crash: Callable[[str, str, int], None],
        report_restart: Callable[[str, str, int], bool],
    ) -> None:
        """Both callbacks are methods of the `Deliverer`. They take a topic, a subscriber's local id and an epoch."""
        self._runtime, self._record_crash, self._report_restart = runtime, record_crash, report_restart
        self._topics: dict[str, _WatchedTopic] = {}
        self._members = self._unreachable = frozenset[str]()
        """The membership with which the hosts were last compared."""
        self._has_new_host = False
        self._requests = asyncio.Semaphore(REQUESTS_MAX)

    def add(self, topic: str, local_id: str, epoch: int) -> None:
        """Watch for an actor that has just subscribed to the activation `epoch` of a topic."""
        watched = self._topics.setdefault(topic, _WatchedTopic(topic))
        if epoch > watched.epoch:
            self._set_activation(watched, epoch, host_id="")
            self._runtime.run(self._locate(watched), "host")
        watched.subscribers[local_id] = None  # last, because it has lost nothing with an earlier activation

    def remove(self, topic: str, local_id: str) -> None:
        if (watched := self._topics.get(topic)) is not None:
            watched.subscribers.pop(local_id, None)
            if not watched.subscribers:
                del self._topics[topic]

    def on_delivery(self, topic: str, epoch: int, host_id: str) -> None:
        """Record the sender of a delivery, before its subscribers get it."""
        if (watched := self._topics.get(topic)) is not None and epoch > watched.epoch:
            self._set_activation(watched, epoch, host_id)

    def tick(self) -> Iterator[None]:
        """Check the topics whose member is gone or unreachable. Other tasks may run at each `yield`."""
        if not self._topics:
            return
        runtime = self._runtime
        members, unreachable = runtime.member_ids(), runtime.cluster.member_list.unreachable
        if (members, unreachable) == (self._members, self._unreachable) and not self._has_new_host:
            return
        self._members, self._unreachable, self._has_new_host = members, unreachable, False
        for watched in list(self._topics.values()):
            if watched.host_id and (watched.host_id not in members or watched.host_id in unreachable):
                self._start_check(watched)
            yield

    def _set_activation(self, watched: _WatchedTopic, epoch: int, host_id: str) -> None:
        if self._has_died(watched.host_id):
            for local_id in watched.subscribers:
                self._record_crash(watched.name, local_id, watched.epoch)
            if not host_id:  # a subscribe has activated the topic, and no message may follow
                self._start_check(watched)
        watched.epoch, watched.host_id = epoch, host_id
        self._has_new_host = True

    def _has_died(self, member_id: str) -> bool:
        """True if a member has stopped responding without announcing its departure."""
        cluster = self._runtime.cluster
        node = internals(cluster).node
        if not member_id or node is None:
            return False
        if member_id in cluster.member_list.topology:
            return member_id in cluster.member_list.unreachable
        heartbeat = node.gossiper.machine.heartbeat_of(member_id)  # a crashed member's is soon deleted
        return heartbeat is None or heartbeat.state.hosts

    async def _locate(self, watched: _WatchedTopic) -> None:
        epoch = watched.epoch
        with suppress(DbgrainsError):  # without a host, a gap is reported with the next message
            async with self._requests:
                location = await self._runtime.find(ClusterIdentity(TOPIC_KIND, watched.name), CHECK_TIMEOUT_S, None)
            if watched.epoch == epoch:
                watched.host_id = self._runtime.system.id if location == LOCAL else location[1]
                self._has_new_host = True

    def _start_check(self, watched: _WatchedTopic) -> None:
        if not watched.is_being_checked:
            watched.is_being_checked = True
            self._runtime.run(self._check(watched, watched.epoch, watched.host_id), "failover")

    async def _check(self, watched: _WatchedTopic, old_epoch: int, old_host_id: str) -> None:
        """Wait for the next activation of a topic, and report a gap if its sequence numbers have restarted."""
        runtime = self._runtime
        until = runtime.system.now() + CHECK_TIMEOUT_S
        try:
            last = await self._end_of_next_activation(watched, old_epoch, old_host_id, until)
            if last is not None and last.epoch > watched.epoch:
                # A member that has left gracefully is unreachable too, until gossip brings the news of its departure.
                await runtime.wait_while(lambda: old_host_id in runtime.member_ids(), runtime.system.now() + GOSSIP_S)
            if last is not None and last.epoch > watched.epoch:
                self._set_activation(watched, last.epoch, host_id="")
                await self._locate(watched)
        finally:
            watched.is_being_checked = False
        if last is None or last.sequence > 0 or runtime.keep_s(watched.name) is not None:
            return
        # A gap follows the messages that came before it, so a busy subscriber is notified when it has handled those.
        waiting = list(watched.subscribers)

        def report_to_idle_subscribers() -> bool:
            waiting[:] = [
                local_id
                for local_id in waiting
                if local_id in watched.subscribers and not self._report_restart(watched.name, local_id, last.epoch)
            ]
            return bool(waiting)

        await runtime.wait_while(report_to_idle_subscribers, runtime.system.now() + CHECK_TIMEOUT_S)

    async def _end_of_next_activation(
        self, watched: _WatchedTopic, old_epoch: int, old_host_id: str, until: float
    ) -> Position | None:
        """The last position of the activation after `old_epoch`. None if the old one continues, or after `until`."""
        runtime, topic = self._runtime, watched.name
        while watched.subscribers and (left_s := until - runtime.system.now()) > 0:
            try:
                async with self._requests:
                    view: TopicView = await runtime.cluster.request(topic, TOPIC_KIND, LookAtTopic(topic), left_s)
            except DbgrainsError as error:
                if not error.retryable:
                    return None
            else:
                if (last := Position.of(view.last)).epoch > old_epoch:
                    return last
                if old_host_id in runtime.member_ids():  # it was only unreachable. A leaving one is waited for.
                    return None
            await asyncio.sleep(RETRY_S)
        return None
