"""Liveness: unsubscribes actors whose process is gone. Grains stay subscribed, and are located again.

An actor is removed when it has stopped, when its member has been out of the cluster for `member_gone_after_s`, or when
its client has been unreachable for `client_gone_after_s` and fails a last ping.
"""

from collections.abc import Callable, Iterable, Iterator

from dbgrains.pubsub.messages import LOCAL, Location, SubscriberRemoved
from dbgrains.remote.handshake import CLIENT_PREFIX
lazy from dbgrains.pubsub.engine.cursor import Cursor
lazy from dbgrains.pubsub.engine.log import Log
lazy from dbgrains.pubsub.runtime import TopicRuntime


class Liveness:
    """Tracks the subscribed actors that are unreachable (`suspects`), and unsubscribes those that stay so."""

    def __init__(self, log: Log, runtime: TopicRuntime, unsubscribe: Callable[[Cursor], None]) -> None:
        self.suspects: dict[Cursor, Location] = {}
        """Actors that were unreachable at their last delivery, or whose member has left."""
        self._log, self._runtime, self._unsubscribe = log, runtime, unsubscribe

    def unreachable(self, cursor: Cursor) -> None:
        if not cursor.is_actor:
            cursor.location = None
        elif cursor.is_subscribed and cursor.location is not None and cursor.location != LOCAL:
            cursor.unreachable_since = cursor.unreachable_since or self._runtime.system.now()
            self.suspects[cursor] = cursor.location

    def members_left(self, cursors: Iterable[Cursor], left: frozenset[str]) -> Iterator[None]:
        if not left:
            return
        for cursor in list(cursors):
            if cursor.location is not None and cursor.location[1] in left:
                self.unreachable(cursor)
            yield

    def check(self, members: frozenset[str]) -> Iterator[None]:
        """Clear the suspects that are back, and remove those whose grace period has expired.

        `members` has the IDs of the current members. Clients are in no membership list, so a client gets a last ping
        instead, and `_ping` removes its subscriber if that fails. Yields after each suspect, so the caller can pause.
        """
        config, now = self._runtime.config, self._runtime.system.now()
        for cursor, location in list(self.suspects.items()):
            since = cursor.unreachable_since
            address, _ = location
            is_client = address.startswith(CLIENT_PREFIX)
            # It was reached again, or its process is still a member of the cluster.
            if since is None or not (is_client or self._runtime.has_left(location, members)):
                cursor.unreachable_since = None
                self.suspects.pop(cursor, None)
            elif is_client and now - since > config.client_gone_after_s:
                self.suspects.pop(cursor, None)
                self._runtime.run(self._ping(cursor, location), "client")
            elif not is_client and now - since > config.member_gone_after_s and cursor.is_subscribed:
                self.remove(cursor, "its member has left the cluster")
            yield

    async def _ping(self, cursor: Cursor, location: Location) -> None:
        since, runtime = cursor.unreachable_since, self._runtime
        responds = await runtime.reaches(location, self._log.topic, self._log.activation)
        # An ack or a new subscribe during the ping resets `unreachable_since`, and also proves the client alive.
        if not responds and cursor.unreachable_since == since and cursor.is_subscribed and not self._log.is_closed:
            self.remove(cursor, f"its client was not reached for {runtime.config.client_gone_after_s:g} s")
        cursor.unreachable_since = None

    def remove(self, cursor: Cursor, reason: str, *, has_stopped: bool = False) -> None:
        runtime, topic = self._runtime, self._log.topic
        self._unsubscribe(cursor)
        runtime.statistics.removed += 1
        write = runtime.summary.info if has_stopped else runtime.summary.warning
        about = {"topic": topic, "epoch": self._log.activation, "subscriber": cursor.key}
        write("subscriber removed", about, member=runtime.system.id, reason=reason)
        runtime.system.event_stream.publish(SubscriberRemoved(topic, cursor.key, reason))
