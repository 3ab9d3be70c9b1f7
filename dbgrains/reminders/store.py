"""ReminderStore: the storage protocol for reminders and jobs.

Each reminder is one entry, found by its grain and name. It also stands in one of the store's *queues*, in the order of
the moments at which the reminders are to be looked at next. One member at a time works on a queue (see `queue`).

An entry has a version, which grows with each write. A member that has called a reminder writes the result only over the
version that it has read. So a reminder that was replaced or cancelled during its call is unchanged, and a member that
has lost its queue changes nothing.

`memory` has the store in memory, `dbgrains.backends.redis.reminders` that in Redis, and
`dbgrains.backends.postgres.reminders` that in PostgreSQL. The suite `dbgrains.testing.conformance.reminder_store`
checks each, and a store of your own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Protocol, runtime_checkable

import msgspec

from dbgrains.reminders.rules import Plan, Progress

PAGE_MAX: Final = 256
"""Largest number of reminders in one request to a store."""

QUEUES_MIN: Final = 16
"""Smallest number of queues, so that up to so many members share the work."""


class StoredReminder(msgspec.Struct, frozen=True, gc=False):
    """An entry. Moments are microseconds since 1970 on the clock of the store."""

    grain: str
    """Kind and identity, as `model.identity.key_form` writes them."""
    name: str
    version: int
    due_us: int
    plan: str
    """The `rules.Plan`, as JSON."""
    progress: str = "{}"
    """The `rules.Progress`, as JSON."""

    def read(self) -> tuple[Plan, Progress]:
        """Plan and progress. The plan of an entry that can't be read has no method, and the progress says why.

        A later version may have written it, so it stays as it is, for a member that can read it.
        """
        try:
            return msgspec.json.decode(self.plan, type=Plan), msgspec.json.decode(self.progress, type=Progress)
        except msgspec.MsgspecError as error:
            return Plan(""), Progress(error=f"this member can't read it: {error}")

    def is_due_call(self, now_us: int) -> bool:
        """True for a call of the outbox whose time has come, and that has attempts left. `forget` leaves these."""
        plan, progress = self.read()
        return plan.call is not None and self.due_us <= now_us and not progress.failed


class ReminderChange(msgspec.Struct, frozen=True):
    """New state of an entry after a call. Written if the entry still has the version that was read."""

    before: StoredReminder
    after: StoredReminder | None
    """None removes the entry."""
    at_us: int | None = None
    """Moment to look at it next; None puts it among the failed ones."""


class Place(msgspec.Struct, frozen=True):
    """Pagination cursor. The next page starts at `at_us`, after the entry `last` if that is still scheduled then."""

    at_us: int = 0
    last: tuple[str, str] | None = None
    """Grain and name of the reminder with this moment that was read last. Thousands may have the same moment, and each
    may leave it at any time. When `last` has left it, those with its moment may be read again."""


@dataclass(frozen=True, slots=True)
class DuePage:
    """Reminders of a queue whose moment has come, in order."""

    now_us: int
    due: Sequence[tuple[int, StoredReminder]]
    """Each with the moment at which it stood in the queue."""
    next_us: int | None
    """The next moment in the queue; None when nothing follows, or when more is due now."""
    is_full: bool
    """True if there may be more."""


@dataclass(frozen=True, slots=True)
class ListPage:
    """Page of the reminders of a queue, for people."""

    reminders: Sequence[StoredReminder]
    next: int
    """Begin of the next page; 0 after the last one."""


class ReminderStore(Protocol):
    """Keeps reminders. Raises StorageErrors; after one it is unknown whether a write took effect.

    `grain` is always written by `model.identity.key_form`. Queue and shard of a grain are found by `shard_of`.
    """

    @property
    def queues(self) -> int:
        """Number of queues; known after `start`, and the same for all members."""

    @property
    def now_us(self) -> int:
        """The time on the store's clock, at most as late as it really is."""

    async def start(self, cluster: str) -> None:
        """Get ready to serve this cluster. Raises an error if that is impossible."""

    async def stop(self) -> None: ...

    async def set(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int, keep: bool
    ) -> StoredReminder:
        """Write an entry, due at `due_us` or `delay_us` from now on the store's clock. Returns what is stored then.

        With `keep` an entry that has the same plan and has not failed stays as it is.
        """

    async def cancel(self, grain: str, name: str) -> bool:
        """Remove an entry. Returns whether there was one."""

    async def get(self, grain: str, name: str) -> StoredReminder | None:
        """Read an entry."""

    async def of_grain(self, grain: str) -> Sequence[StoredReminder]:
        """Read the entries of one grain."""

    async def count(self, grain: str) -> int:
        """Count the entries of one grain. Only the outbox needs it."""

    async def due(self, queue: int, place: Place, count: int) -> DuePage:
        """Read what is due from `place` on, and change nothing.

        Only moments before the present one are due: what is written later always comes behind what was read.
        """

    async def change(self, queue: int, changes: Sequence[ReminderChange]) -> None:
        """Write what became of reminders. An entry with another version stays as it is.

        A moment that has passed becomes the present one, so that `due` finds it behind all that it has read.
        """

    async def page(self, queue: int, begin: int, *, failed: bool) -> ListPage:
        """Read some entries, the first to be called first; or those that have failed, the latest last."""

    async def used(self, queues: Sequence[int]) -> Sequence[int]:
        """Return those of `queues` in which reminders stand. Also compares `now_us` with the store's clock."""

    async def wait(self, queue: int, seconds: float) -> None:
        """Wait until `due` should be asked again: at most `seconds`, and less if the queue may have changed."""


@runtime_checkable
class AddsEntries(Protocol):
    """Optional for a ReminderStore. Only `outbox.options(key=...)` needs it."""

    async def add(
        self, grain: str, name: str, plan: str, progress: str = "{}", *, due_us: int | None, delay_us: int
    ) -> StoredReminder:
        """Like `set`, but an existing entry stays unchanged, even a failed one. The check and the write are atomic."""
        ...


class PassesTime(ReminderStore, Protocol):
    """A ReminderStore whose clock a test can set forward: `Reminders.pass_time`."""

    @property
    def has_clock_per_member(self) -> bool:
        """True if other members would not see that the clock was set."""

    def pass_time(self, microseconds: int) -> None:
        """Set the clock forward."""

    async def next_us(self) -> int | None:
        """Read the first moment in all queues. What was due when it was written is not after `now_us` then."""
