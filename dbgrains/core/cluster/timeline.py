"""Timeline: keeps the outcome of a call from being recorded on a server that may lack the call's commit.

A step or job commits on the primary. A lagging replica is promoted. If the run or queue now recorded the outcome there,
the work would count as done, and never be repeated. So a caller notes the epoch before it sends, and writes the
outcome within `pinned`. The store checks the pin once it has a connection, and so knows the server.

Only PostgreSQL can recognize a failover. `Epochs` gives a run the same guard on every other store.
"""

from contextvars import ContextVar
from typing import Final

from dbgrains.errors import StorageUnavailableError

_PIN: Final[ContextVar[pinned | None]] = ContextVar("dbgrains_timeline_pin", default=None)


class Timeline:
    """Counts the failovers that this process has seen. No commit is lost within one epoch."""

    def __init__(self) -> None:
        self.epoch = 0
        self._id: object = None

    def observe(self, timeline_id: object) -> None:
        """Record what a server reports, before anything is written to it."""
        if timeline_id != self._id:
            self._id = timeline_id
            self.epoch += 1


class TracksTimeline:
    """Base of the stores that check pins."""

    _timeline: Timeline


def epoch_of(store: object) -> int | None:
    """None if the store cannot tell a failover from another outage."""
    return store._timeline.epoch if isinstance(store, TracksTimeline) else None


class pinned:  # noqa: N801 - a context manager, like `contextlib.suppress`
    """Make the block's requests fail with StorageUnavailableError in any other epoch. None allows all."""

    def __init__(self, epoch: int | None) -> None:
        self.epoch = epoch

    def __enter__(self) -> None:
        self._token = _PIN.set(self)

    def __exit__(self, *_: object) -> None:
        self.epoch = None  # for the tasks that have copied the context, and outlive the block
        _PIN.reset(self._token)
        del self._token  # or those tasks would also hold this context


def pinned_epoch() -> int | None:
    return None if (pin := _PIN.get()) is None else pin.epoch


class Epochs:
    """The epochs of any store, as one writer sees them.

    If the store cannot recognize a failover, each outage may be one, and so starts a new epoch.
    """

    def __init__(self, store: object) -> None:
        self._store = store
        self.are_exact = isinstance(store, TracksTimeline)
        """True if only a failover starts a new epoch."""
        self._outages = 0

    @property
    def current(self) -> int:
        return self._outages if (epoch := epoch_of(self._store)) is None else epoch

    def note_outage(self) -> None:
        self._outages += 1

    def has_ended(self, epoch: int | None) -> bool:
        return epoch is not None and epoch != self.current

    def pinned(self, epoch: int | None) -> pinned:
        """Raise StorageUnavailableError if `epoch` has ended, or else pin the block to it if the store checks pins."""
        if self.has_ended(epoch):
            raise StorageUnavailableError("the database may have lost a call's commit, so its outcome was not stored")
        return pinned(epoch if self.are_exact else None)
