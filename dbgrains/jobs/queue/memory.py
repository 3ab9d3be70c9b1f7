"""MemoryReminderStore: reminders in the memory of one process, for tests and for applications without a database.

`ReminderTable` implements the same rules as the Lua scripts for Redis. Its clock can be advanced, so
`Reminders.pass_time` can simulate a month of reminders in milliseconds.
"""

import asyncio
import time
from bisect import bisect_left, bisect_right, insort
from collections.abc import Awaitable, Callable, Mapping, Sequence
from datetime import timedelta
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from dbgrains.concurrency.tasks import settle
from dbgrains.config.durations import in_seconds
from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.state_store import ReminderWrite
from dbgrains.jobs.queue.rules import STANDBY
from dbgrains.jobs.queue.store import (
    PAGE_MAX,
    DuePage,
    FullReminderStore,
    ListPage,
    Place,
    ReminderChange,
    StoredReminder,
)
from dbgrains.model.identity import shard_of

CLOCK_SET_S: Final = 3.0
"""The store's clock follows jumps of the wall clock that exceed this. A queue would not notice a smaller step back."""

POLL_S: Final = 0.25
"""Polling interval of a queue if other processes also write to the store."""

_steady_s: Final[Callable[[], float]] = (
    partial(time.clock_gettime, time.CLOCK_MONOTONIC) if hasattr(time, "CLOCK_MONOTONIC") else time.monotonic
)
"""The operating system's monotonic clock, even if a test has patched `time.monotonic`."""


_Key = tuple[str, str]


class ReminderTable:
    """The reminders of one cluster. Each method is one atomic operation at the time `now_us`."""

    def __init__(self, queues: int = 1) -> None:
        self.queues = queues
        self.passed_us = 0
        """The offset that `pass_time` has added to the clock. Callers include it in `now_us`."""
        self.idle_us = 0
        """The part of that offset that waiting workflow runs count as idle time, after which they leave memory."""
        self.entries: dict[_Key, StoredReminder] = {}
        self._at: dict[_Key, int] = {}
        """The scheduled time of each queued entry. Entries without one have failed."""
        self._waiting: list[list[tuple[int, _Key]]] = [[] for _ in range(queues)]
        """For each queue, the scheduled time and the key of its entries, earliest first."""
        self._failed: list[dict[_Key, None]] = [{} for _ in range(queues)]
        """For each queue, the entries that have failed permanently, as an ordered set."""
        self._standby: dict[_Key, None] = {}
        """The jobs that would resume work in progress after a crash. `pass_time` waits for that work."""

    def copy(self) -> ReminderTable:
        """A snapshot, for a simulated database that loses its latest writes."""
        clone = ReminderTable(self.queues)
        clone.passed_us, clone.idle_us = self.passed_us, self.idle_us
        clone.entries, clone._at = dict(self.entries), dict(self._at)
        clone._waiting = [list(queue) for queue in self._waiting]
        clone._failed = [dict(queue) for queue in self._failed]
        clone._standby = dict(self._standby)
        return clone

    @property
    def next_us(self) -> int | None:
        return 0 if self._standby else min((queue[0][0] for queue in self._waiting if queue), default=None)

    def set(
        self, now_us: int, key: _Key, plan: str, progress: str, *, due_us: int | None, delay_us: int, keep: bool
    ) -> StoredReminder:
        existing = self.entries.get(key)
        if existing is not None and keep and existing.plan == plan and key in self._at:
            return existing
        version = now_us if existing is None else max(now_us, existing.version + 1)
        due_us = now_us + delay_us if due_us is None else due_us
        entry = StoredReminder(*key, version, due_us, plan, progress)
        self._put(key, entry, max(due_us, now_us))
        return entry

    def cancel(self, grain: str, name: str) -> bool:
        return self._remove((grain, name))

    def write(self, now_us: int, grain: str, changes: Mapping[str, ReminderWrite], *, clears: bool = False) -> bool:
        """Apply the reminder changes of a state write. Returns False, and changes nothing, if one is outdated.

        `clears` also removes the grain's other entries, except jobs that are due.
        """
        if self.is_outdated(grain, changes):
            return False
        existing = {name: self.entries.get((grain, name)) for name in changes}
        for entry in self.of_grain(grain) if clears else ():
            if not entry.is_due_call(now_us):
                self._remove((grain, entry.name))
        for name, change in changes.items():
            if change.at_us is None:
                self._remove((grain, name))
                continue
            earlier = existing[name]
            version = now_us if earlier is None else max(now_us, earlier.version + 1)
            after = StoredReminder(grain, name, version, change.due_us, change.plan, change.progress)
            self._put((grain, name), after, max(change.at_us, now_us))
        return True

    def is_outdated(self, grain: str, changes: Mapping[str, ReminderWrite]) -> bool:
        """True if a reminder does not have the version that its change expects."""
        for name, change in changes.items():
            entry = self.entries.get((grain, name))
            if change.before is not None and (entry is None or entry.version != change.before):
                return True
        return False

    def of_grain(self, grain: str) -> list[StoredReminder]:
        return [entry for key, entry in self.entries.items() if key[0] == grain]

    def due(self, now_us: int, queue: int, place: Place, count: int) -> DuePage:
        waiting = self._waiting[queue]
        begin = bisect_right(waiting, (place.at_us, place.last or ()))
        end = bisect_left(waiting, (now_us,))
        found = waiting[begin : min(end, begin + count)] if begin < end else []
        is_full = len(found) == count
        next_us = waiting[end][0] if end < len(waiting) and not is_full else None
        return DuePage(now_us, [(at_us, self.entries[key]) for at_us, key in found], next_us, is_full)

    def change(self, now_us: int, changes: Sequence[ReminderChange]) -> None:
        for change in changes:
            before, after = change.before, change.after
            key = before.grain, before.name
            existing = self.entries.get(key)
            if existing is None or existing.version != before.version:
                continue
            if after is None:
                self._remove(key)
            else:
                at_us = None if change.at_us is None else max(change.at_us, now_us)
                self._put(key, replace(after, version=before.version + 1), at_us)

    def page(self, queue: int, begin: int, *, failed: bool) -> ListPage:
        keys = list(self._failed[queue]) if failed else [key for _, key in self._waiting[queue]]
        end = begin + PAGE_MAX
        return ListPage([self.entries[key] for key in keys[begin:end]], end if end < len(keys) else 0)

    def used(self, queues: Sequence[int]) -> list[int]:
        return [queue for queue in queues if self._waiting[queue]]

    def _put(self, key: _Key, entry: StoredReminder, at_us: int | None) -> None:
        self._remove(key)
        self.entries[key] = entry
        queue = shard_of(key[0], self.queues)
        if at_us is None:
            self._failed[queue][key] = None
        else:
            self._at[key] = at_us
            insort(self._waiting[queue], (at_us, key))
            if entry.progress == STANDBY:
                self._standby[key] = None

    def _remove(self, key: _Key) -> bool:
        queue = shard_of(key[0], self.queues)
        at_us = self._at.pop(key, None)
        if at_us is not None:
            waiting = self._waiting[queue]
            del waiting[bisect_left(waiting, (at_us, key))]
        self._failed[queue].pop(key, None)
        self._standby.pop(key, None)
        return self.entries.pop(key, None) is not None


class Database(Protocol):
    """A simulated database that several members share, with latency and failures."""

    @property
    def now_us(self) -> int: ...

    def reminders(self, cluster: str) -> ReminderTable: ...

    def perform[T](self, verb: str, step: Callable[[], T], timeout_s: float) -> Awaitable[T]: ...


class MemoryReminderStore(FullReminderStore):
    """Stores reminders in this process, so they are lost when it exits. Members share one store or one `database`.

    Its clock runs with the event loop, including virtual time. It also follows the wall clock when that is set, or
    advances while the machine sleeps.
    """

    def __init__(self, database: Database | None = None, *, timeout_s: float | timedelta = 1.0) -> None:
        self._database = database
        self._timeout_s = in_seconds(timeout_s)
        self._cluster = ""
        self._tables: dict[str, ReminderTable] = {}
        self._wall_minus_loop_s: float | None = None
        """Converts the event loop's time to a timestamp. None until the clock is first read."""
        self._boot_time_s = 0.0
        """The wall clock minus the monotonic clock. A change shows that the clock was set, or the machine slept."""
        self._waiting: set[asyncio.Future[None]] = set()
        self._up_to_date: set[int] = set()
        """Queues whose last `wait` returned after the last change. The others may have missed that change."""

    @property
    def queues(self) -> int:
        return self.table.queues

    @property
    def table(self) -> ReminderTable:
        if self._database is not None:
            return self._database.reminders(self._cluster)
        return self._tables.setdefault(self._cluster, ReminderTable())

    @property
    def is_in_this_process(self) -> bool:
        """True unless the store uses a shared `database`."""
        return self._database is None

    @property
    def database(self) -> Database | None:
        """The simulated database that the members share, if any."""
        return self._database

    def write(self, grain: str, changes: Mapping[str, ReminderWrite], *, clears: bool = False) -> bool:
        """Apply the reminder changes of a `MemoryStateStore` write atomically."""
        is_done = self.table.write(self.now_us, grain, changes, clears=clears)
        self._wake()
        return is_done

    @property
    def now_us(self) -> int:
        """The current timestamp, plus the time that tests have skipped with `pass_time`.

        It advances with the event loop's clock, so that reminders also work in virtual time. If the system clock is
        set, or the machine has slept, it jumps by the same amount.
        """
        if self._database is not None:
            return self._database.now_us + self.table.passed_us
        now = asyncio.get_running_loop().time()
        boot_time_s = time.time() - _steady_s()  # constant, unless the wall clock jumps
        if self._wall_minus_loop_s is None:
            self._wall_minus_loop_s = time.time() - now
            self._boot_time_s = boot_time_s
        elif abs(boot_time_s - self._boot_time_s) > CLOCK_SET_S:
            # Add only the jump. Measuring the offset again would discard the virtual time that has passed.
            self._wall_minus_loop_s = self._wall_minus_loop_s + boot_time_s - self._boot_time_s
            self._boot_time_s = boot_time_s
        return round((self._wall_minus_loop_s + now) * 1_000_000) + self.table.passed_us

    def latest_us(self, queue: int) -> int | None:
        return self.now_us

    @property
    def passed_us(self) -> int:
        return self.table.passed_us

    @property
    def has_clock_per_member(self) -> bool:
        return False

    @property
    def idle_us(self) -> int:
        return self.table.idle_us

    @idle_us.setter
    def idle_us(self, microseconds: int) -> None:  # pyright: ignore[reportIncompatibleVariableOverride]
        self.table.idle_us = microseconds

    async def next_us(self) -> int | None:
        return self.table.next_us

    def pass_time(self, microseconds: int) -> None:
        """Set the clock forward, for all members that share the reminders."""
        self.table.passed_us += microseconds
        self._wake()

    async def start(self, cluster: str) -> None:
        self._cluster = cluster

    async def stop(self) -> None:
        """Do nothing: other members may still use the store."""

    async def set(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int, keep: bool
    ) -> StoredReminder:
        entry = await self._perform(
            "set reminder",
            lambda table, now: table.set(
                now, (grain, name), plan, progress, due_us=due_us, delay_us=delay_us, keep=keep
            ),
        )
        self._wake()
        return entry

    async def add(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int
    ) -> StoredReminder:
        def add(table: ReminderTable, now_us: int) -> StoredReminder:
            key = grain, name
            return table.entries.get(key) or table.set(
                now_us, key, plan, progress, due_us=due_us, delay_us=delay_us, keep=False
            )

        entry = await self._perform("set reminder", add)
        self._wake()
        return entry

    async def cancel(self, grain: str, name: str) -> bool:
        return await self._perform("cancel reminder", lambda table, now: table.cancel(grain, name))

    async def get(self, grain: str, name: str) -> StoredReminder | None:
        return await self._perform("read reminder", lambda table, now: table.entries.get((grain, name)))

    async def _get_entries(self, queue: int, keys: Sequence[_Key]) -> Sequence[StoredReminder]:
        return await self._perform("read reminder", lambda table, now: list(filter(None, map(table.entries.get, keys))))

    async def of_grain(self, grain: str) -> Sequence[StoredReminder]:
        return await self._perform("list reminders", lambda table, now: table.of_grain(grain))

    async def count(self, grain: str) -> int:
        return len(await self.of_grain(grain))

    async def due(self, queue: int, place: Place, count: int) -> DuePage:
        return await self._perform("due reminders", lambda table, now: table.due(now, queue, place, count))

    async def change(self, queue: int, changes: Sequence[ReminderChange]) -> None:
        await self._perform("change reminders", lambda table, now: table.change(now, changes))
        self._wake()

    async def page(self, queue: int, begin: int, *, failed: bool) -> ListPage:
        return await self._perform("page of reminders", lambda table, now: table.page(queue, begin, failed=failed))

    async def used(self, queues: Sequence[int]) -> Sequence[int]:
        return await self._perform("used queues", lambda table, now: table.used(queues))

    async def wait(self, queue: int, seconds: float) -> None:
        """Wait until the reminders may have changed, for at most `seconds`. A `database` can only be polled."""
        if self._database is not None:
            await asyncio.sleep(min(seconds, POLL_S))
            return
        changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting.add(changed)
        try:
            # `_wake` empties the set, so a change between two waits of this queue ends the second one immediately.
            may_have_missed_change = queue not in self._up_to_date
            await asyncio.wait((changed,), timeout=0 if may_have_missed_change else seconds)
        finally:
            self._up_to_date.add(queue)
            self._waiting.discard(changed)
            changed.cancel()

    def _wake(self) -> None:
        self._up_to_date.clear()
        for changed in self._waiting:
            settle(changed)

    async def _perform[T](self, verb: str, operation: Callable[[ReminderTable, int], T]) -> T:
        database = self._database
        if database is None:
            await asyncio.sleep(0)  # as a database round trip does, so that a test sees the same races
            return operation(self.table, self.now_us)
        cluster = self._cluster
        if not cluster:
            raise StorageUnavailableError("memory: the reminder store is not running")

        def performed() -> T:
            table = database.reminders(cluster)
            return operation(table, database.now_us + table.passed_us)

        return await database.perform(verb, performed, self._timeout_s)

    def __repr__(self) -> str:
        return f"MemoryReminderStore({len(self.table.entries)} reminders)"
