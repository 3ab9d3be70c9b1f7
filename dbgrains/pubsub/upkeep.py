"""Upkeep: the work for the topics of one process that no request starts.

A tick enforces deadlines and retention. A membership change reaches every topic. After a crash or possible data loss,
topics compare themselves with the store, and persistent ones are reactivated.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from typing import Any, Final

from dbgrains.concurrency.tasks import cancel_and_wait, new_task
from dbgrains.core.cluster.data_loss import on_possible_data_loss
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.model.topology import is_older
from dbgrains.pubsub.host import TopicHost
from dbgrains.pubsub.message_log import optional_log_of
from dbgrains.pubsub.messages import CHECK_SUBSCRIPTIONS
from dbgrains.pubsub.persistence.expiry import SweptLog, sweep_forever
from dbgrains.pubsub.persistence.reactivation import reactivate
from dbgrains.pubsub.persistence.retention import Retention
from dbgrains.pubsub.refresher import Refresher
from dbgrains.pubsub.subscriber.subscription_client import SubscriptionClient
lazy from dbgrains.actor.event_stream import Subscription

TICK_S: Final = 1.0

log = get_logger(__name__)


class Upkeep:
    """Runs from the join of a cluster until it starts to leave."""

    def __init__(self, runtime: TopicHost, subscriptions: SubscriptionClient, retention: Retention) -> None:
        self._runtime, self._subscriptions, self._retention = runtime, subscriptions, retention
        self.refresher = Refresher(runtime, subscriptions)
        self._ticker: asyncio.Task[None] | None = None
        self._sweeper: asyncio.Task[None] | None = None
        self._listeners: list[Subscription[Any]] = []
        self._topology_changes: deque[tuple[frozenset[str], frozenset[str]]] = deque()
        """Membership changes that not all local topics have seen: the members that left, and those that remain."""

    def start(self) -> None:
        runtime = self._runtime
        self._listeners = [
            runtime.system.event_stream.subscribe(TopologyChanged, self._members_changed),
            on_possible_data_loss(runtime.system, self._check_for_loss),
        ]
        self.refresher.start()
        self._ticker = new_task(self._tick_forever(), name="dbgrains topics")
        self._reactivate_all()
        message_log: object = optional_log_of(self._subscriptions.store)  # None in a client
        if isinstance(message_log, SweptLog):
            sweep = sweep_forever(runtime, message_log, self._retention, self._is_newest_host)
            self._sweeper = runtime.run(sweep, "sweep")

    async def stop(self) -> None:
        await self.refresher.stop()
        await cancel_and_wait(self._ticker, self._sweeper)
        for listener in self._listeners:
            listener.unsubscribe()

    # --- ticks ---

    async def _tick_forever(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            began = loop.time()
            await asyncio.sleep(TICK_S)
            try:
                await self._runtime.slices.spread(self._tick_all(was_paused=loop.time() - began > 2 * TICK_S))
                self.refresher.refresh_if_due()
            except Exception as error:  # noqa: BLE001 - retried at the next tick
                log.error("topics tick failed", member=self._runtime.system.id, **failure_fields(error))

    def _tick_all(self, *, was_paused: bool) -> Iterator[None]:
        """Enforce the deadlines and the retention of this process's topics. Other tasks may run at each `yield`.

        If this process `was_paused`, deadlines wait for the next tick, so that it can first read the pending reports.
        """
        runtime = self._runtime
        yield from runtime.delivery.tick()
        yield from runtime.delivery.failovers.tick()
        for name, topic in list(runtime.topics.items()):
            is_active = runtime.topics.get(name) is topic  # it may have been deactivated during a `yield`
            if is_active and (topic.dispatcher.is_busy or topic.dispatcher.log.is_persistent):
                if not was_paused:
                    yield from topic.dispatcher.tick()
                topic.stay_while_busy()
            # Another member's `keep` can make a topic persistent. A topic that was starting when it joined missed that.
            members_differ_in_keep = bool(self._retention.others)
            if members_differ_in_keep:
                topic.deactivate_if_now_persistent()
            yield

    # --- membership changes ---

    def _members_changed(self, change: TopologyChanged) -> None:
        left = frozenset(member.id for member in change.left)
        if left:
            self._reactivate_all()
        present = frozenset(member.id for member in change.topology.members)
        self._topology_changes.append((left, present))
        if len(self._topology_changes) == 1:  # otherwise a pass is running, and will also apply this change
            self._runtime.slices.spread(self._apply_topology_changes())

    def _apply_topology_changes(self) -> Iterator[None]:
        """Pass the membership changes to all topics of this process, in order."""
        try:
            while self._topology_changes:
                left, present = self._topology_changes[0]
                for topic in list(self._runtime.topics.values()):
                    if not topic.dispatcher.log.is_closed:
                        topic.deactivate_if_now_persistent()
                        yield from topic.dispatcher.members_changed(left, present)
                self._topology_changes.popleft()
        finally:
            self._topology_changes.clear()

    # --- recovery ---

    def _is_newest_host(self) -> bool:
        """The newest host looks after inactive topics, because it runs the newest version."""
        cluster = self._runtime.cluster
        hosts = cluster.member_list.select(TOPIC_KIND)
        return self._subscriptions.store is not None and not any(is_older(cluster.member_id, host.id) for host in hosts)

    def _check_for_loss(self) -> None:
        for topic in self._runtime.topics.values():
            topic.check_for_loss()
        self.refresher.refresh_after_loss()
        self._runtime.notify_clients(CHECK_SUBSCRIPTIONS)  # they have no lease, so they notice no loss themselves
        self._reactivate_all()

    def _reactivate_all(self) -> None:
        """Reactivate the persistent topics of crashed members."""
        runtime, store = self._runtime, self._subscriptions.store
        if optional_log_of(store) is not None and self._is_newest_host():
            runtime.run(reactivate(runtime, store), "reactivate")

    def reactivate(self, topic: str) -> None:
        """Reactivate a topic that has stopped with undelivered messages. If this member is leaving, another member does
        that in `_reactivate_all`, or this one in `Topics.drained`."""
        if self._ticker is not None and not self._ticker.done():
            self._runtime.run(reactivate(self._runtime, self._subscriptions.store, [topic]), "reactivate")
