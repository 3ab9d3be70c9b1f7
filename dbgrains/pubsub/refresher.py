"""Refresher: restores the subscriptions that the store has lost, or that name an earlier member id of this process.

A refresh runs every `refresh_interval_s`, and sooner after a rejoin, a failed refresh or a signal of data loss.
"""

import asyncio
from typing import Final

from dbgrains.concurrency.tasks import cancel_and_wait
from dbgrains.errors import DbgrainsError
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.pubsub.host import TopicHost
lazy from dbgrains.pubsub.subscriber.subscription_client import SubscriptionClient

FIRST_RETRY_S: Final = 1.0


class Refresher:
    """Runs one refresh at a time. `upkeep` calls `refresh_if_due` at each tick."""

    def __init__(self, runtime: TopicHost, subscriptions: SubscriptionClient) -> None:
        self._runtime, self._subscriptions = runtime, subscriptions
        self.due_at = 0.0
        self._is_started = False
        self._member_id = ""
        """The member id of this process at the last refresh."""
        self._may_have_lost_data = False
        """True from a signal of data loss until a refresh starts. A running one may have read the store too early."""
        self._task: asyncio.Task[None] | None = None
        self._failures = 0
        """Consecutive failed refreshes. An actor may be missing messages, so the next refresh comes sooner."""

    def start(self) -> None:
        system = self._runtime.system
        self._is_started, self._member_id = True, system.id
        self.due_at = system.now() + self._runtime.config.refresh_interval_s

    async def stop(self) -> None:
        self._is_started = False
        await cancel_and_wait(self._task)

    def refresh_if_due(self) -> None:
        runtime = self._runtime
        if not self._is_started or (self._task is not None and not self._task.done()):
            return
        has_rejoined = runtime.cluster.member_id != self._member_id
        if has_rejoined or self._may_have_lost_data or runtime.system.now() >= self.due_at:
            self._member_id, self._may_have_lost_data = runtime.cluster.member_id, False
            self._task = runtime.run(self.refresh(), "refresh")

    def refresh_after_loss(self) -> None:
        self._may_have_lost_data = True
        self._failures = 0  # the outage may have lengthened the backoff
        self.refresh_if_due()

    async def refresh(self) -> None:
        """Reconcile the store with the subscriptions of this process's actors and of its active topics."""
        runtime = self._runtime
        are_renewed = False
        try:
            is_complete = await self._subscriptions.renew()
            for active in list(runtime.topics.values()):
                if not runtime.slices.has_capacity():
                    await runtime.slices.wait_for_capacity()
                try:
                    await active.writer.reconcile()
                except DbgrainsError as error:
                    help_text = "its subscriptions could not be compared with the store; the next refresh tries again"
                    about = {"text": str(error), "help": help_text}
                    runtime.summary.warning(
                        "topic not checked", about, member=self._member_id, error=type(error).__name__
                    )
            are_renewed = is_complete
        finally:
            self._failures = 0 if are_renewed else self._failures + 1
            random = runtime.system.random.random()
            interval_s = runtime.config.refresh_interval_s
            if are_renewed:
                pause_s = interval_s * (0.75 + 0.5 * random)  # jitter keeps the processes from refreshing together
            else:
                pause_s = backoff_s(
                    self._failures - 1, first_s=FIRST_RETRY_S, max_s=interval_s, jitter=0.5, random=random
                )
            self.due_at = runtime.system.now() + pause_s
