"""TopicRuntime: shared by all topics of one process. Connections to other processes, background tasks, counters."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar

from dbgrains.actor.log_summary import LogSummary
from dbgrains.actor.pid import PID
from dbgrains.actor.process import CHAIN_HEADER
from dbgrains.actor.slices import Slices
from dbgrains.actor.task_set import TaskSet
from dbgrains.cluster.call import MAX_ACTIVE_HEADER, Activate
from dbgrains.errors import DbgrainsError, FencedError, OverloadedError, UnknownMessageTypeError
from dbgrains.logger import get_logger
from dbgrains.pubsub.delivery import Deliverer
from dbgrains.pubsub.kept_topic import KeptTopic
from dbgrains.pubsub.messages import DELIVERY_ID, Content, Deliver, Report, TopicStatistics, Unsubscribed
from dbgrains.pubsub.publisher import BATCH_SHARE
from dbgrains.pubsub.searches import Searches
from dbgrains.pubsub.subscribers import LOCAL
from dbgrains.pubsub.subscriptions import HandlerActors, OwnSubscriptions

if TYPE_CHECKING:
    from dbgrains.cluster.cluster import Cluster
    from dbgrains.config import TopicsConfig
    from dbgrains.pubsub.dead_letters import DeadLetterPublisher
    from dbgrains.pubsub.fan_out import DeliveryReply, FanOut
    from dbgrains.pubsub.reader import Reader
    from dbgrains.pubsub.subscribers import Subscriber
    from dbgrains.pubsub.subscription import TopicSubscription
    from dbgrains.pubsub.topic import TopicActor
    from dbgrains.sansio.identity import ClusterIdentity

log = get_logger(__name__)

T = TypeVar("T")

SLOWEST_BYTES_PER_S: Final = 100_000
"""Speed of the slowest connection on which deliveries are in time."""

DRAIN_POLL_S: Final = 0.01

DRAIN_POLL_MAX_S: Final = 0.5

POLLERS_PER_PAUSE: Final = 50
"""Number of waiting topics for which the pause between two checks grows by `DRAIN_POLL_S`."""

DELIVERY_BYTES: Final = 200
"""Size of a delivery without its messages, about."""


class TopicRuntime:
    """The part of the topics extension that topics, deliveries and subscriptions use."""

    def __init__(
        self,
        cluster: Cluster,
        config: TopicsConfig,
        on_unsubscribed: Callable[[Unsubscribed], None],
        keep_s: Callable[[str], float | None],
        begin_again: Callable[[str], None],
    ) -> None:
        """`keep_s` tells for how long a topic keeps its messages; None: it keeps none. `begin_again` activates a topic
        that has ended with messages for its subscribers."""
        self.keep_s = keep_s
        self.begin_again = begin_again
        self.cluster = cluster
        self.system = cluster.system
        self.config = config
        self.statistics = TopicStatistics()
        self.serializers = None if cluster.remote is None else cluster.remote.serializers
        self.batch_bytes_max = (
            sys.maxsize if self.serializers is None else int(self.serializers.message_bytes_max * BATCH_SHARE)
        )
        """Bytes of the messages that may travel together."""
        self.slices = Slices(self.system)
        """The share of the event loop that all topics and subscribers of this process have."""
        self.summary = LogSummary(log)
        self.handlers = HandlerActors(self.system)
        self.own = OwnSubscriptions(self.system, self._subscription_ended)
        self.delivery = Deliverer(self, on_unsubscribed, self.own)
        self.fan_outs: dict[str, FanOut | KeptTopic] = {}
        """The deliveries of the topics that are active in this process."""
        self.topics: dict[str, TopicActor] = {}
        self.is_leaving = False
        self.left_behind: dict[tuple[str, str], tuple[Reader, int]] = {}
        """Subscribers of kept topics that were behind while this process left, by topic and key, each with the number
        of its last message. They may have caught up since."""
        self.opened_late: set[str] = set()
        """Kept topics that have started here while this process was leaving."""
        self.dead_letters: DeadLetterPublisher | None = None
        self._bytes_on_the_way: dict[tuple[str, str], int] = {}
        """Size of the deliveries to each process that it has not answered."""
        self._tasks = TaskSet(log.bind(cluster=cluster.name), "topic step failed")
        self.searches = Searches(self.system, self.slices, self._tasks)
        self.searches_of_full_kinds: dict[str, Searches] = {}
        """The lines of the kinds that have reached their `max_active` on some member."""
        self._poller_count = 0

    async def pause_in_drain(self) -> None:
        """Pause between two checks whether subscribers are done; for longer when many topics end together."""
        self._poller_count += 1
        try:
            await asyncio.sleep(min(DRAIN_POLL_MAX_S, DRAIN_POLL_S * (1 + self._poller_count // POLLERS_PER_PAUSE)))
        finally:
            self._poller_count -= 1

    def note_if_behind(self, fan_out: FanOut | KeptTopic) -> None:
        if self.is_leaving and isinstance(fan_out, KeptTopic):
            for key, reader in fan_out.by_key.items():
                if reader.position < fan_out.sequence or (fan_out.topic, key) in self.left_behind:
                    self.left_behind[fan_out.topic, key] = reader, fan_out.sequence

    def topics_left_behind(self) -> set[str]:
        """The kept topics with a subscriber that is still behind, after they have ended in this process's leave."""
        return {topic for (topic, _), (reader, last) in self.left_behind.items() if reader.position < last}

    def _subscription_ended(self, topic: str, local_id: str) -> None:
        """Forget how far a subscriber has come, and end the actor of a handler that is subscribed to nothing more."""
        if not self.own.has_any(local_id):
            self.handlers.end(local_id)
        self.delivery.forget(topic, local_id)

    @property
    def address(self) -> PID:
        return self.system.pid_of(DELIVERY_ID)

    def place_of(self, pid: PID) -> tuple[str, str]:
        """The process of an actor: its address and member id, or `LOCAL`."""
        return LOCAL if self.system.registry.is_local(pid) else (pid.address, pid.member_id)

    def is_connected(self, place: tuple[str, str]) -> bool:
        remote = self.cluster.remote
        return remote is not None and remote.is_connected(*place)

    def gets_end_notice(self, place: tuple[str, str], *, may_act: bool) -> bool:
        """True if that process will hear that a topic has ended, and then count what its subscribers lose.

        A topic that may not act while its member leaves was cut off. The others are closing their connections by then.
        """
        return place == LOCAL or (self.is_connected(place) and (may_act or not self.is_leaving))

    def is_alone(self) -> bool:
        """True if this process is the only member, and no client is connected to it."""
        cluster = self.cluster
        has_peers = cluster.remote is not None and cluster.remote.has_peers
        return not (cluster.is_client or has_peers or len(cluster.members) > 1)

    def member_ids(self) -> frozenset[str]:
        return frozenset(member.id for member in self.cluster.member_list.members)

    def post(self, place: tuple[str, str], deliver: Deliver, answer: DeliveryReply, call_chain: str | None) -> float:
        """Send a delivery to another process; `answer` gets a Report, or an error.

        Returns the extra time that it gets to travel, behind earlier deliveries. That is 0 if too much is on the
        way: then the connection can't keep up. `call_chain` names the calls that wait for the delivery. Members that
        don't know this header leave it out.
        """
        size = deliver.content.size_bytes + DELIVERY_BYTES
        self._bytes_on_the_way[place] = total = self._bytes_on_the_way.get(place, 0) + size
        answer.on_end = partial(self._way_ended, place, size)
        way_s = total / SLOWEST_BYTES_PER_S if total <= self.config.redelivery_bytes_max else 0.0
        address, member_id = place
        target = self.system.registry.resolve(PID(address, DELIVERY_ID, member_id))
        headers = None if call_chain is None else {CHAIN_HEADER: call_chain}
        target.post_user(deliver, answer, headers, self.system.now() + way_s + deliver.timeout_s)
        return way_s

    def _way_ended(self, place: tuple[str, str], size: int) -> None:
        self._bytes_on_the_way[place] -= size
        if not self._bytes_on_the_way[place]:
            del self._bytes_on_the_way[place]

    def tell_unsubscribed(self, topic: str, subscription: TopicSubscription, place: tuple[str, str] | None) -> None:
        """Tell a subscriber's process, if that is known, that it is not subscribed any more."""
        who = subscription.subscriber
        if isinstance(who, PID):
            place = who.address, who.member_id
        if place is not None:
            self.tell(place, Unsubscribed(topic, subscription.local_id))

    def tell(self, place: tuple[str, str], notice: Unsubscribed | Report) -> None:
        """Send a notice of a topic to a process with subscribers."""
        address, member_id = place
        target = self.address if place == LOCAL else PID(address, DELIVERY_ID, member_id)
        self.system.registry.resolve(target).post_user(notice)

    async def reaches(self, place: tuple[str, str], topic: str, epoch: int) -> bool:
        """Ping another process with an empty delivery; whether it answers."""
        address, member_id = place
        timeout_s = self.config.subscriber_timeout_s
        nothing = Deliver(topic, epoch, 0, 0, Content((), ()), (), (), False, timeout_s, self.address)
        try:
            await self.system.root.request_async(PID(address, DELIVERY_ID, member_id), nothing, timeout_s)
        except (FencedError, OverloadedError):
            return True
        except DbgrainsError:
            return False
        return True

    async def find(self, identity: ClusterIdentity, timeout_s: float, call_chain: str | None) -> tuple[str, str]:
        """Find the process of a grain, and start the grain if it isn't active. `call_chain` as in `post`."""
        headers = None if call_chain is None else {CHAIN_HEADER: call_chain}
        call = self.cluster.begin_request(identity.identity, identity.kind, Activate(), timeout_s, headers)
        pid = await call.answer()
        max_active = (call.headers or {}).get(MAX_ACTIVE_HEADER, "")
        if max_active.isdecimal() and identity.kind not in self.searches_of_full_kinds:
            count_max = max(1, int(max_active) // 2)
            self.searches_of_full_kinds[identity.kind] = Searches(self.system, self.slices, self._tasks, count_max)
        return self.place_of(pid)

    def move_if_type_unknown(self, subscriber: Reader | Subscriber, error_type: str, *, ran: bool) -> None:
        """Have a subscribed grain start on a newer member, if its own member doesn't know the type of a message.

        `ran`: the grain itself has raised the error, so it stays.
        """
        identity, place = subscriber.subscription.subscriber, subscriber.place
        if error_type != UnknownMessageTypeError.__name__ or ran or isinstance(identity, PID) or place is None:
            return
        older = (self.system.id if place == LOCAL else place[1],) * subscriber.attempts

        async def move() -> None:
            with suppress(DbgrainsError):
                await self.cluster.move_to_newer(
                    identity.identity, identity.kind, older, self.config.subscriber_timeout_s
                )

        self._tasks.spawn(move(), "dbgrains subscriber moves")

    def report(self, report: Report) -> None:
        """Pass a report on to its topic, if the activation that sent the deliveries is still there."""
        fan_out = self.fan_outs.get(report.topic)
        if fan_out is not None and fan_out.epoch == report.epoch:
            for news in report.deliveries:
                fan_out.reported(news)

    def run(self, coroutine: Coroutine[Any, Any, T], name: str) -> asyncio.Task[T]:
        """Run a coroutine in a task, which `close` cancels."""
        return self._tasks.spawn(coroutine, f"dbgrains topic {name}")

    async def close(self) -> None:
        for fan_out in list(self.fan_outs.values()):
            fan_out.close()
        self.delivery.close()
        for searches in (self.searches, *self.searches_of_full_kinds.values()):
            searches.close()
        self.slices.close()
        if self.dead_letters is not None:
            await self.dead_letters.close()
        await self._tasks.close()
        self.summary.close()

    def __repr__(self) -> str:
        return f"TopicRuntime({self.system.id}, topics={len(self.fan_outs)})"
