"""ReminderStore: the storage protocol for reminders and jobs.

Each reminder or job is one entry, keyed by grain and name. It is also in one of the store's *queues*, ordered by its
*scheduled time*: the time at which the queue reads it next. One member at a time processes a queue (see `queue`).

Each write increases an entry's version. After a call, the member writes the result with a compare-and-set on the
version that it read. So a reminder that was replaced or cancelled during its call is not overwritten, and a member that
has lost its queue changes nothing.

The implementations are in `memory`, `dbgrains.backends.redis.reminders` and `dbgrains.backends.postgres.reminders`.
`dbgrains.testing.conformance.reminder_store` tests them, and custom stores.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from itertools import batched
from typing import TYPE_CHECKING, Final, Protocol, runtime_checkable

import msgspec

from dbgrains.errors import ConfigError
from dbgrains.interfaces.capabilities import as_given, default
from dbgrains.jobs.queue.rules import Plan, Progress
from dbgrains.jobs.reminders.schedule import NEVER_US
from dbgrains.model.identity import shard_of

PAGE_MAX: Final = 256
"""Maximum number of entries in one request to a store."""

NAMES_MAX: Final = 2_000
"""Entries per request that reads only their names."""

QUEUES_MIN: Final = 16
"""Minimum number of queues, so that this many members can share the work."""


class StoredReminder(msgspec.Struct, frozen=True, gc=False):
    """An entry. Timestamps are microseconds since 1970 on the store's clock."""

    grain: str
    """Kind and identity, in `key_form`."""
    name: str
    version: int
    due_us: int
    plan: str
    """The `rules.Plan`, as JSON."""
    progress: str = "{}"
    """The `rules.Progress`, as JSON."""

    def read(self) -> tuple[Plan, Progress]:
        """Decode plan and progress. If that fails, the plan has no method and the progress has the error.

        A newer release may have written the entry, so it is left for a member that can decode it.
        """
        try:
            return msgspec.json.decode(self.plan, type=Plan), msgspec.json.decode(self.progress, type=Progress)
        except (msgspec.MsgspecError, RecursionError) as error:
            return Plan(""), Progress(error=f"this member can't read it: {error}")

    @property
    def receiver(self) -> str:
        """The grain that the entry calls, in `key_form`."""
        call = self.read()[0].call
        return self.grain if call is None else call.grain

    def is_due_call(self, now_us: int) -> bool:
        """True for a job that is due and has attempts left. `forget` does not delete such jobs."""
        plan, progress = self.read()
        return plan.call is not None and self.due_us <= now_us and not progress.failed


class ReminderChange(msgspec.Struct, frozen=True):
    """A compare-and-set of an entry. It applies only if the entry still has the version of `before`."""

    before: StoredReminder
    after: StoredReminder | None
    """None removes the entry."""
    at_us: int | None = None
    """The next scheduled time. None moves the entry to the failed set."""


class Place(msgspec.Struct, frozen=True):
    """Pagination cursor. The next page starts at `at_us`, after the entry `last`."""

    at_us: int = 0
    last: tuple[str, str] | None = None
    """The grain and name of the last entry that was read. Thousands may share one scheduled time, and any may be
    rescheduled. If `last` was, a custom store may list all entries at `at_us` again.
    """


@dataclass(frozen=True, slots=True)
class DuePage:
    """The entries of a queue whose scheduled time has passed, in order."""

    now_us: int
    due: Sequence[tuple[int, StoredReminder]]
    """The entries, each with its scheduled time."""
    next_us: int | None
    """The next scheduled time in the queue. None if there is none, or if more entries are due now."""
    is_full: bool
    """True if there may be more."""

    @property
    def end(self) -> Place | None:
        """Where the next page starts. None if this one is empty."""
        if not self.due:
            return None
        at_us, last = self.due[-1]
        # A custom store may list all entries with the time of `last` again, once that one has ended.
        return Place(at_us, (last.grain, last.name)) if self.is_full else Place(at_us + 1)


@dataclass(frozen=True, slots=True)
class ListPage:
    """One page of a queue's entries, for listings."""

    reminders: Sequence[StoredReminder]
    next: int
    """The `begin` of the next page; 0 after the last page."""


class ReminderStore(Protocol):
    """Stores reminders and jobs. Methods raise StorageError, after which the outcome of a write is unknown.

    `grain` is always in `model.identity.key_form`. `shard_of` gives a grain's queue and shard.
    """

    @property
    def queues(self) -> int:
        """The number of queues. It is available after `start`, and the same for all members."""

    @property
    def now_us(self) -> int:
        """An estimate of the store's clock. It is never ahead of that clock, so no delay may be added to it."""

    async def start(self, cluster: str) -> None:
        """Prepare to serve this cluster, or raise an error."""

    async def stop(self) -> None:
        """Release the store's connections."""

    async def set(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int, keep: bool
    ) -> StoredReminder:
        """Write an entry that is due at `due_us`, or else `delay_us` from now on the store's clock. Returns the stored
        entry.

        With `keep`, an existing entry with the same plan is left unchanged, unless it has failed.
        """

    async def cancel(self, grain: str, name: str) -> bool:
        """Remove an entry, and return whether it existed."""

    async def get(self, grain: str, name: str) -> StoredReminder | None:
        """Read an entry."""

    async def of_grain(self, grain: str) -> Sequence[StoredReminder]:
        """Read the entries of one grain."""

    async def count(self, grain: str) -> int:
        """Count the entries of one grain. Only the outbox needs it."""

    async def due(self, queue: int, place: Place, count: int) -> DuePage:
        """Read up to `count` due entries, starting at `place`, by scheduled time, grain and name. Changes nothing.

        Only entries that are scheduled strictly before now are due. So a later write always sorts after this page.
        An entry that is written during the read must not be returned with the scheduled time of its old version.
        """

    async def change(self, queue: int, changes: Sequence[ReminderChange]) -> None:
        """Apply each change whose entry still has the expected version.

        A scheduled time in the past is replaced by the current time, so that the entry sorts after the queue's cursor.
        """

    async def page(self, queue: int, begin: int, *, failed: bool) -> ListPage:
        """Read one page of entries by scheduled time; or with `failed`, of the failed entries, oldest first."""

    async def used(self, queues: Sequence[int]) -> Sequence[int]:
        """Return those of `queues` that are not empty. Also synchronizes `now_us` with the store's clock."""

    async def wait(self, queue: int, seconds: float) -> None:
        """Wait until the queue may have changed, but for at most `seconds`."""


class AddsEntries(Protocol):
    """Optional for a ReminderStore. Only `outbox.options(key=...)` needs it."""

    async def add(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int
    ) -> StoredReminder:
        """Like `set`, but an existing entry stays unchanged, even a failed one. The check and the write are atomic."""
        ...


if TYPE_CHECKING:
    _Required = ReminderStore
else:
    _Required = object  # the metaclass of a protocol would make `isinstance` slow for each built-in store


class FullReminderStore(_Required):
    """A ReminderStore with a default or a refusal for each optional member. See `interfaces/capabilities`.

    The underscore marks the shortcuts that read plans without `get` or `of_grain`. A wrapper that changes the stored
    text must not forward them.
    """

    requests_max: int | None = None
    """The limit on a member's concurrent requests, if it differs from the usual one."""

    @default
    async def add(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int
    ) -> StoredReminder:
        """See `AddsEntries`. `get` and then `set` are no substitute, because two members could both find no entry."""
        raise ConfigError(
            f"outbox.options(key=...): {type(as_given(self)).__name__} cannot deduplicate jobs; give it the method "
            "`add` of `dbgrains.jobs.queue.store.AddsEntries`"
        )

    @default
    async def _get_many(self, grain: str, names: Sequence[str]) -> Sequence[StoredReminder]:
        """Return the named entries that exist."""
        found = await asyncio.gather(*(self.get(grain, name) for name in names))
        return [stored for stored in found if stored is not None]

    @default
    async def _get_entries(self, queue: int, keys: Sequence[tuple[str, str]]) -> Sequence[StoredReminder]:
        """Return those entries of a queue that exist, by grain and name."""
        found = await asyncio.gather(*(self.get(grain, name) for grain, name in keys))
        return [stored for stored in found if stored is not None]

    @default
    def rank_of(self, grain: str, name: str) -> tuple[str, str]:
        """Sorts the entries with one scheduled time as `due` does."""
        return grain, name

    @default
    async def some_names(self, grain: str) -> Sequence[str]:
        """The names of a grain's entries. Any may be missing, as when it has more than `NAMES_MAX`."""
        return ()

    @default
    async def _count_by_receiver(self, grain: str) -> Counter[str]:
        """Count the entries of one grain by `StoredReminder.receiver`. The result may be slightly inexact."""
        counts = Counter[str]()
        for entries in batched(await self.of_grain(grain), PAGE_MAX, strict=False):
            counts.update(entry.receiver for entry in entries)
            await asyncio.sleep(0)  # decoding them all would block the event loop
        return counts

    @default
    def latest_us(self, queue: int) -> int | None:
        """A time that the queue's clock has not passed yet. None if finding one would take a request."""
        return None

    @property
    def passed_us(self) -> int:
        """The total time by which tests have set the clock forward."""
        return 0

    idle_us: int = 0
    """The part of that time which `Cluster.pass_time` has skipped. All members that share the clock share this too."""


@runtime_checkable
class StagesJobs(Protocol):
    """A built-in ReminderStore in which the application's own transactions can store jobs: `Outbox.sql`.

    It is not part of `FullReminderStore`, because a staged job would bypass the `set` of a wrapper that forwards it.
    """

    async def locate_staging_table(self) -> None:
        """A client's substitute for `start`: check a configured schema, because the table may be in another one.

        A client does not need access to the database, so this never fails.
        """

    def staging_statement(self, grain: str, plan: str, progress: str) -> str:
        """The SQL that stages a job. It does no I/O, and needs no `start`."""
        ...

    async def move_staged_forever(self, on_moved: Callable[[str], None]) -> None:
        """Move committed jobs into their queues, and call `on_moved` with the grain of each."""


class ListedReminders(ReminderStore, Protocol):
    """A ReminderStore that can enumerate its grains."""

    def grains(self, kind: str) -> AsyncIterator[Sequence[str]]:
        """Yield the grains of `kind` ('' for all kinds) that have reminders. May yield duplicates."""


class CreatesReminderStore(Protocol):
    """An identity storage whose database can also hold reminders."""

    def reminder_store(self) -> ReminderStore: ...


class PassesTime(ReminderStore, Protocol):
    """A ReminderStore whose clock a test can set forward: `Reminders.pass_time`."""

    @property
    def idle_us(self) -> int: ...

    @idle_us.setter
    def idle_us(self, microseconds: int) -> None: ...

    @property
    def has_clock_per_member(self) -> bool:
        """True if `pass_time` does not affect other members."""

    def pass_time(self, microseconds: int) -> None:
        """Set the clock forward."""

    async def next_us(self) -> int | None:
        """The earliest scheduled time in all queues. At most `now_us` if an entry was written as due or `STANDBY`."""


def separate_databases_error(what: str, store: ReminderStore) -> ConfigError:
    """For an operation `what` that must change a grain's state and its entries in `store` with one write."""
    return ConfigError(
        f"{what} needs one write for the state and {store!r}, but the state is in another database. With PostgreSQL, "
        "store both there: `extensions=[states, Reminders(states.reminder_store())]`. A custom state store needs "
        "`keeps`: see docs/design/backends.md. Reminders and jobs also work outside transactions"
    )


async def exact_time_us(store: ReminderStore, grain: str) -> int:
    """Read the clock that decides when the entries of `grain` are due. It comes with each page, even an empty one."""
    page = await store.due(shard_of(grain, store.queues), Place(NEVER_US), 1)
    return page.now_us


async def latest_us(store: FullReminderStore, grain: str) -> int:
    """The start of a delay: a time on the store's clock that is not before this call.

    `now_us` lags by the time that the latest response took, so a delay that is added to it would end early.
    """
    return store.latest_us(shard_of(grain, store.queues)) or await exact_time_us(store, grain)


def current_us(store: FullReminderStore, grain: str) -> int:
    """The store's time without a request. It prefers the upper bound, so that a reminder finds its due time reached."""
    return store.latest_us(shard_of(grain, store.queues)) or store.now_us


def database_time_us(store: FullReminderStore) -> int:
    """`now_us` without the time that tests have skipped."""
    return store.now_us - store.passed_us
