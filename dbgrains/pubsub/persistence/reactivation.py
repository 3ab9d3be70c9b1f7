"""Reactivation of persistent topics that have undelivered messages.

A grain is only activated by a request, and such a topic may never get another. So its store records that it is active,
and a member activates it after a crash or a shutdown of its host.
"""

import asyncio
from collections.abc import Iterator, Sequence
from itertools import count
from typing import Final

from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.pubsub.message_log import log_of
from dbgrains.util.backoff import backoff_s
from dbgrains.wire.pubsub_pb2 import ReadKept
lazy from dbgrains.pubsub.host import TopicHost

CONCURRENCY: Final = 50

TIMEOUT_S: Final = 60.0
"""The timeout of one activation, which must wait until the lease of the crashed member has expired."""

BACKOFF_MAX_S: Final = 10.0


async def reactivate(runtime: TopicHost, store: object, only: Sequence[str] | None = None) -> None:
    """Activate some topics, or all that the store lists as active. Retries indefinitely: nothing else would do it."""
    left: dict[str, None] | None = None
    for attempt in count():
        try:
            if left is None:
                active = await log_of(store).active() if only is None else only
                left = {topic: None for topic in active if topic not in runtime.dispatchers}
            queued = iter(list(left))  # shared, so each topic goes to one worker
            workers = range(min(len(left), CONCURRENCY))
            await asyncio.gather(*(_activate_each(runtime, store, queued, left) for _ in workers))
        except DbgrainsError as error:
            about = {"text": str(error), "attempt": attempt + 1}
            runtime.summary.warning("failed to reactivate persistent topics", about, member=runtime.system.id)
        else:
            if not left:
                return
        random = runtime.system.random.random()
        await asyncio.sleep(backoff_s(attempt, first_s=1.0, max_s=BACKOFF_MAX_S, jitter=0.5, random=random))


async def reactivate_late(runtime: TopicHost, store: object, timeout_s: float) -> None:
    """Activate on other members the unfinished topics that were activated here during this member's shutdown.

    The other members may have listed the active topics before these were recorded.
    """
    if late := sorted(runtime.departure.opened_late & runtime.departure.unfinished_topics()):
        try:
            async with asyncio.timeout(timeout_s):
                await reactivate(runtime, store, late)
        except TimeoutError:
            about = {"topics": late[:10], "help": "they resume when they are used, or a member joins or leaves"}
            runtime.summary.warning("failed to reactivate persistent topics", about, member=runtime.system.id)


async def _activate_each(runtime: TopicHost, store: object, topics: Iterator[str], left: dict[str, None]) -> None:
    """Activate topics and remove them from `left`, except those that are still on a leaving member."""
    cluster = runtime.cluster
    for topic in topics:
        try:
            await cluster.request(topic, TOPIC_KIND, ReadKept(), TIMEOUT_S)
        except ConfigError as error:
            if error.retryable or runtime.keep_s(topic) is not None:
                raise
            await log_of(store).note_active(topic, False)  # it has left `keep`, and has no backlog
        pid = await cluster.get(topic, TOPIC_KIND)
        if any(host.id == pid.member_id for host in cluster.member_list.select(TOPIC_KIND)):
            left.pop(topic, None)
