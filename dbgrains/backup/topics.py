"""Exports topics to a file, and imports them from one. Dead letters are the messages of an ordinary topic.

Messages keep their positions, because subscribers' state refers to them for deduplication.

An import acts as one more activation of the topic, under an epoch that the export has chosen: the current time, and
above all epochs of the source. The store's fencing does the rest. It rejects the import if a member or another file has
opened the topic, and accepts a rerun, whose writes are idempotent. Later epochs are larger, whatever the clocks.
"""

import time
from collections.abc import AsyncIterator, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import chain, groupby
from math import inf
from pathlib import Path

from dbgrains.backends.topic_database import TopicDatabase, started
from dbgrains.backup.file_format import MB, ExportedBatch, ExportedTopic, ExportWriter, read_topics
from dbgrains.backup.throttle import throttled
from dbgrains.pubsub.codec import read_stored_keys
from dbgrains.pubsub.engine.cursor import FAILED_PREFIX, NEW_PREFIX
from dbgrains.pubsub.engine.publish_keys import keys_to_index
from dbgrains.pubsub.message_log import KEY_KEEP_S, Changed, LogSummary, MessageLog, StoredBatch
from dbgrains.pubsub.rules import Position


async def export_topics(database: TopicDatabase, writer: ExportWriter) -> None:
    """Export the topics that have subscribed grains or a log."""
    async with database.reading():
        names = await database.names()
        active = set(await database.store.log.active() if names else ())
        for name in names:
            async for part in _parts(database, name, active):
                writer.write_topic(part)


async def _parts(database: TopicDatabase, name: str, active: Collection[str]) -> AsyncIterator[ExportedTopic]:
    """Yield a topic's subscribers and their positions, and then its retained messages, page by page."""
    log = database.store.log
    stored = await database.subscribers(name)
    positions = await log.positions(name)  # before the summary, so that no cursor is beyond the exported log
    summary = await log.look(name)
    subscribers = _of_grains(stored.guarantees)
    if not subscribers and summary is None:
        return
    # The import will act as a new activation of the topic, so it needs an epoch above all earlier ones. Epochs follow
    # the clock, in milliseconds.
    epoch = max(int(time.time() * 1000), stored.epoch, summary.last.epoch if summary else 0) + 1
    yield ExportedTopic(
        name,
        epoch,
        sequence=stored.sequence,
        active=name in active,
        subscribers=subscribers,
        positions=_of_grains(positions),
    )
    if summary is not None:
        async for batches in retained_pages(log, name, summary):
            yield ExportedTopic(name, epoch, batches=batches)


def _of_grains[T](by_subscriber: Mapping[str, T]) -> dict[str, T]:
    """Omit actors and functions, whose subscriptions end with their process."""
    prefixes = tuple(f"{prefix}grain:" for prefix in ("", NEW_PREFIX, FAILED_PREFIX))
    return {key: value for key, value in by_subscriber.items() if key.startswith(prefixes)}


async def retained_pages(log: MessageLog, name: str, summary: LogSummary) -> AsyncIterator[list[ExportedBatch]]:
    """Yield a log until the end in `summary`, so that publishers cannot prolong the export."""
    after = Position(0, 0)
    while after < summary.last and (batches := await throttled(log.read(name, after, MB))):
        yield [ExportedBatch(batch.last, batch.count, batch.at_ms, batch.data) for batch in batches]
        after = batches[-1].last
    if after == Position(0, 0):  # expired: its end shows what each subscriber has missed
        yield [ExportedBatch(summary.last, count=0, at_ms=summary.at_ms, data=b"")]


@dataclass
class ImportedTopics:
    count: int = 0
    skipped: list[str] = field(default_factory=list)
    """Topics that already exist in the database."""


async def import_topics(database: TopicDatabase, path: Path) -> ImportedTopics:
    """Import the topics of a file that `check_export` has accepted. The members apply their retention later."""
    imported = ImportedTopics()
    async with started(database.store, database.cluster):
        for name, parts in groupby(read_topics(path), key=lambda part: part.topic):
            if await _try_import(database, parts):
                imported.count += 1
            else:
                imported.skipped.append(name)
    return imported


async def _try_import(database: TopicDatabase, parts: Iterator[ExportedTopic]) -> bool:
    """Write one topic. False if the store has fenced the import."""
    store, first = database.store, next(parts)
    name, epoch = first.topic, first.epoch
    if await store.restore(name, epoch, first.subscriptions()) is not Changed.DONE:
        return False
    if await store.log.move(name, epoch, first.positions, keep_s=inf) is not Changed.DONE:
        return False
    for part in chain([first], parts):
        if not await throttled(_try_append(store.log, part)):
            return False
    if first.active:
        await store.log.note_active(name, is_active=True)
    await store.close(name, epoch, first.sequence)
    return True


async def _try_append(log: MessageLog, part: ExportedTopic) -> bool:
    keys_since_ms = part.epoch - KEY_KEEP_S * 1000  # the epoch is the time of the export
    for exported in part.batches:
        keys = read_stored_keys(exported.data) if exported.at_ms > keys_since_ms else ()
        batch = StoredBatch(
            exported.last, exported.count, exported.at_ms, exported.data, (), keys_to_index(key.digest for key in keys)
        )
        if await log.append(part.topic, part.epoch, batch, keep_s=inf) is not Changed.DONE:
            return False
    return True
