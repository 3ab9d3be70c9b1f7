"""StoredCursors: persists the subscribers' positions in a `PersistentLog`, and rewinds them after data loss.

Changes are collected for `SAVE_S`, and then written together. `cursor_history` decides which cursors to rewind.
"""

import asyncio
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Final

from dbgrains.errors import DbgrainsError, StorageUnavailableError
from dbgrains.pubsub.engine.cursor import NEW_PREFIX
from dbgrains.pubsub.engine.cursor_history import CursorHistory
from dbgrains.pubsub.message_log import Changed
from dbgrains.pubsub.rules import Position
lazy from dbgrains.pubsub.engine.persistent_log import PersistentLog
lazy from dbgrains.pubsub.runtime import TopicRuntime

SAVE_S: Final = 0.1
BEFORE_ALL: Final = Position(0, 0)


class StoredCursors:
    """Persists each subscriber's position in the log of a topic (its *cursor*), and rewinds it after data loss.

    `on_lost_writes` is called when the store lacks cursors that it has acknowledged, and must lead to `rewind`.
    `at_least_once` returns the keys of the subscribers with that guarantee.
    """

    def __init__(
        self,
        log: PersistentLog,
        runtime: TopicRuntime,
        on_lost_writes: Callable[[], None],
        at_least_once: Callable[[], Collection[str]],
    ) -> None:
        self._log, self._runtime = log, runtime
        self._on_lost_writes, self._at_least_once = on_lost_writes, at_least_once
        self._history = CursorHistory(runtime.system.now)
        self.positions: Mapping[str, Position] = {}
        """The cursors as they were stored when the log was opened."""
        self.stored_until: dict[str, int] = {}
        """The largest sequence number that the store may have for each cursor."""
        self._uncommitted: dict[str, Position | None] = {}
        self._saving = asyncio.Lock()

    async def open(self, keys: Iterable[str]) -> None:
        """Load the cursors. A subscriber without one starts at the end of the log."""
        positions = await self._log.store.positions(self._log.topic)
        if new := {key: Position(self._log.epoch, self._log.last) for key in keys if key not in positions}:
            await self._log.store.move(self._log.topic, self._log.activation, new, self._log.keep_s)
        self.positions = {**positions, **new}
        self._history.confirm(self.positions, self._runtime.system.now())

    def commit(self, key: str, position: Position | None) -> None:
        """Schedule the write of a cursor, or its deletion if `position` is None."""
        if not self._uncommitted and not self._log.is_closed:
            self._runtime.run(self._commit_later(), "positions")
        self._uncommitted[key] = position

    async def _commit_later(self) -> None:
        await asyncio.sleep(SAVE_S)
        await self.committed()

    async def committed(self) -> None:
        """Write the scheduled cursors now, and wait. Cancelling the caller does not cancel the write."""
        await asyncio.shield(self._runtime.run(self._save(), "positions"))

    async def _save(self) -> None:
        """Store the scheduled cursors, and retry until that succeeds or this activation ends."""
        async with self._saving:
            positions, self._uncommitted = self._uncommitted, {}  # a position of None deletes its cursor
            sequences = {key: position.sequence for key, position in positions.items() if position is not None}
            attempts, started_at = 0, self._runtime.system.now()
            while positions and not self._log.is_closed:
                try:
                    await self._detect_lost_writes(positions)
                    if self._log.is_closed:
                        return  # type: ignore[unreachable]  # the log may close during the `await`
                    if self._history.has_lost:
                        positions = self._with_corrections(positions)
                    changed = await self._write(positions, sequences)
                except DbgrainsError as error:
                    self._history.mark_in_doubt(positions)  # the error may be a failover, which needs a `rewind`
                    self._log.warn("positions of subscribers not stored", error)
                    attempts += 1
                    await self._log.backoff(attempts)
                    continue
                if changed is Changed.DONE:
                    self._history.confirm(positions, started_at)
                else:  # another activation has fenced this one, or the store has lost the topic
                    self._log.replaced(changed)
                return

    async def _write(self, positions: Mapping[str, Position | None], sequences: dict[str, int]) -> Changed:
        """Try once to store `positions`, and move `stored_until` to `sequences`, the cursors' new message numbers.

        A write whose response is lost may still be applied. So `stored_until` is an upper bound of each stored cursor:
        it rises before the write, and is corrected once the outcome is known. A topic that stops uses it to report the
        unsent messages that its next activation will skip.
        """
        before = {key: self.stored_until.get(key, 0) for key in sequences}
        self.stored_until |= {key: max(sequence, before[key]) for key, sequence in sequences.items()}
        try:
            changed = await self._log.store.move(self._log.topic, self._log.activation, positions, self._log.keep_s)
        except StorageUnavailableError as error:
            if not error.was_sent:  # this attempt certainly wrote nothing
                self.stored_until |= before
            raise
        self.stored_until |= sequences if changed is Changed.DONE else before
        for key in positions.keys() - sequences.keys():  # deleted, or added by `_with_corrections`
            self.stored_until.pop(key, None)
        return changed

    def _with_corrections(self, positions: Mapping[str, Position | None]) -> dict[str, Position | None]:
        """Return what to store instead of `positions` if the database has lost writes, and `rewind` is still to run.

        This member may die first. So the affected at-least-once cursors get their rewound positions, not newer ones.
        """
        unaffected = positions.keys() - self._history.in_doubt(self._at_least_once())
        return self._corrections() | {key: positions[key] for key in unaffected}

    async def _detect_lost_writes(self, positions: Mapping[str, Position | None]) -> None:
        """Set `_history.has_lost` if a failover has undone writes of cursors, before storing `positions` hides that."""
        if self._history.needs_comparison(positions):
            stored = await self._log.store.positions(self._log.topic)
            if self._history.detect_lost_writes(stored):
                self._on_lost_writes()

    async def rewind(self) -> bool:
        """After a failover, move back the stored cursors that may have passed messages whose effects were lost.

        For example, the new primary lacks a subscriber's last save, but the topic has since stored its cursor there.

        Returns whether any was corrected. The topic must then restart from the store, to redeliver those messages.
        """
        async with self._saving:
            if self._log.is_closed or self._log.is_lost:
                return False
            # Three kinds of cursors may be too far ahead. The history notes an earlier position for each.
            history = self._history
            history.mark_in_doubt(self._uncommitted)  # those that have moved since their last write
            history.mark_recent_in_doubt()  # those written in the last seconds, perhaps after the failover
            history.detect_lost_writes(await self._log.store.positions(self._log.topic))  # those whose write was lost
            if positions := self._corrections():
                await self._log.store.move(self._log.topic, self._log.activation, positions, self._log.keep_s)
                return True
        return False

    def _corrections(self) -> dict[str, Position]:
        """Rewound subscribers are marked as new, or their processes would skip the messages that they have had."""
        at_least_once = self._at_least_once()
        positions = self._history.corrections(at_least_once)
        return positions | {NEW_PREFIX + key: BEFORE_ALL for key in positions if key in at_least_once}
