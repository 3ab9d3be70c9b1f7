"""TopicHost: the topics that are active in one process, and the process's own subscribers."""

from collections.abc import Callable

from dbgrains.pubsub.messages import Report
from dbgrains.pubsub.receiver.delivery import Deliverer
from dbgrains.pubsub.runtime import TopicRuntime
from dbgrains.pubsub.subscriber.subscriptions import HandlerActors, OwnSubscriptions
from dbgrains.wire.pubsub_pb2 import Unsubscribed
lazy from dbgrains.config import TopicsConfig
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.pubsub.dead_letters import DeadLetterPublisher
lazy from dbgrains.pubsub.engine.dispatcher import TopicDispatcher
lazy from dbgrains.pubsub.topic import TopicActor
lazy from dbgrains.remote.serializer import Serializers


class TopicHost(TopicRuntime):
    """The runtime with everything that runs on it. The engine, publishers and inboxes see only the `TopicRuntime`."""

    def __init__(
        self,
        cluster: CoreCluster,
        config: TopicsConfig,
        serializers: Serializers | None,
        on_unsubscribed: Callable[[Unsubscribed], None],
        keep_s: Callable[[str], float | None],
        reactivate: Callable[[str], None],
    ) -> None:
        """`reactivate` gets a persistent topic that was deactivated with undelivered messages."""
        super().__init__(cluster, config, serializers, keep_s)
        self.reactivate = reactivate
        self.handlers = HandlerActors(self.system)
        """The actors that run subscribed functions."""
        self.own = OwnSubscriptions(self.system, self._subscription_ended)
        """The subscriptions of this process's actors, which it must renew and end itself."""
        self.delivery = Deliverer(self, on_unsubscribed, self.own, self._route_report)
        self.dispatchers: dict[str, TopicDispatcher] = {}
        """The topics that are active in this process."""
        self.topics: dict[str, TopicActor] = {}
        self.dead_letters: DeadLetterPublisher | None = None

    def _subscription_ended(self, topic: str, local_id: str) -> None:
        """Drop the subscriber's inbox, and stop the actor of a handler that has no subscription left."""
        if not self.own.has_any(local_id):
            self.handlers.stop(local_id)
        self.delivery.failovers.remove(topic, local_id)
        self.delivery.forget(topic, local_id)

    def _route_report(self, report: Report) -> None:
        """Route a report to its topic, if the activation that sent the deliveries is still here."""
        dispatcher = self.dispatchers.get(report.topic)
        if dispatcher is not None and dispatcher.epoch == report.epoch:
            for delivery in report.deliveries:
                dispatcher.flights.reported(delivery)

    async def close(self) -> None:
        for dispatcher in list(self.dispatchers.values()):
            dispatcher.log.close()
        self.delivery.close()
        for searches in (self.searches, *self.searches_of_full_kinds.values()):
            searches.close()
        self.slices.close()
        if self.dead_letters is not None:
            await self.dead_letters.close()
        await self._tasks.close()
        self.summary.close()
