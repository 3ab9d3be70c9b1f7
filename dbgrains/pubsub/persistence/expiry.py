"""Deletes the expired messages of inactive topics, in stores that have no expiry of their own.

An active topic trims its own log. A topic that is never used again would keep its messages forever.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Collection
from typing import Final, NamedTuple, Protocol, runtime_checkable

from dbgrains.errors import DbgrainsError
from dbgrains.pubsub.persistence.log_clock import ago_ms
lazy from dbgrains.pubsub.persistence.retention import Retention
lazy from dbgrains.pubsub.runtime import TopicRuntime

SWEEP_INTERVAL_S: Final = 300.0
"""If `keep` has a prefix, a sweep looks at every topic, and in Redis at every key. So it is rare."""


class UnusedLog(NamedTuple):
    topic: str
    epoch: int
    oldest_ms: int
    """The timestamp of its oldest message or indexed key."""


@runtime_checkable
class SweptLog(Protocol):
    """Optional for a MessageLog."""

    def unused(self, among: Collection[str] | None) -> AsyncIterator[UnusedLog]:
        """The logs of inactive topics that have messages or indexed keys. With `among`, only those of these topics."""
        ...

    async def expire(self, topic: str, epoch: int, before_ms: int) -> None:
        """If `epoch` is current, remove all batches and keys before that timestamp. `MessageLog.append` says what
        remains."""


async def sweep_forever(
    runtime: TopicRuntime, log: SweptLog, retention: Retention, is_responsible: Callable[[], bool]
) -> None:
    """Sweep while this member is the responsible one. Concurrent sweeps are harmless."""
    while True:
        try:
            if is_responsible():
                await _sweep(runtime, log, retention)
        except DbgrainsError as error:
            runtime.summary.warning("old messages not removed", {"text": str(error)}, member=runtime.system.id)
        await asyncio.sleep(SWEEP_INTERVAL_S)


async def _sweep(runtime: TopicRuntime, log: SweptLog, retention: Retention) -> None:
    async for unused in log.unused(retention.names()):
        if (keep_s := runtime.keep_s(unused.topic)) is None:
            continue  # a forgotten entry in `keep` must not delete messages
        before_ms = ago_ms(runtime, keep_s)
        if unused.oldest_ms < before_ms:
            await log.expire(unused.topic, unused.epoch, before_ms)
