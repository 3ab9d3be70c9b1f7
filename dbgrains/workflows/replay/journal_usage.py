"""JournalUsage: decides which entries count against the limit of a journal.

Two kinds of entries are *exempt*, so that neither an outage nor a full journal keeps a run from ending:

* Retries and their timers, up to `RETRY_BYTES_MAX`.
* Once the run is cancelled, all earlier entries, and the outcomes of the attempts that had started by then. Its cleanup
  thus has the whole limit, however far concurrent steps have exceeded it.

Each replay counts anew, so these rules also apply to journals in older formats.
"""

from collections.abc import Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from dbgrains.workflows.records import (
    ENTRIES_MAX,
    JOURNAL_BYTES_MAX,
    NO_ENTRIES,
    AnyInput,
    AttemptEnded,
    AttemptId,
    Cancel,
    Entry,
    JournalSize,
    Timer,
)

RETRY_BYTES_MAX: Final = 128_000_000
"""Further retries count like other entries, which bounds the stored size of a run."""

TRACED_BYTES_MAX: Final = 2_000_000
"""Further retries are stored without their tracebacks, which would take most of the space."""

WARNING_FULLNESS: Final = 0.5

FULL: Final = "its journal has reached"
"""Starts the problem of a run whose journal is full. Stored runs are recognized by this text."""


class JournalUsage:
    """Measures a run's journal against its size limit, at which the run is blocked. Each entry is either counted or
    exempt. The exemptions ensure that neither an outage nor a full journal keeps a run from ending.
    """

    def __init__(self) -> None:
        self.counted = self.exempt = NO_ENTRIES
        self._retry_bytes = 0
        self._is_cancelled = False
        self._started_before_cleanup: frozenset[AttemptId] = frozenset()

    def add(self, entry: Entry, unfinished: Iterable[AttemptId]) -> None:
        """Count the next entry, with its decision. `unfinished` are the attempts without an outcome after it."""
        size = JournalSize(1, len(msgspec.msgpack.encode(entry)))
        if isinstance(entry.input, Cancel):
            # The count starts again, so that even a run with a full journal can execute its cleanup steps.
            self.exempt += self.counted + size
            self.counted = NO_ENTRIES
            self._is_cancelled, self._started_before_cleanup = True, frozenset(unfinished)
        elif isinstance(entry.input, AttemptEnded) and entry.input.id in self._started_before_cleanup:
            self.exempt += size  # steps that were already running must not use up the cleanup's allowance
        elif _is_retry(entry) and self._retry_bytes < RETRY_BYTES_MAX:
            self.exempt += size  # or the retries of a long outage would block a healthy run
            self._retry_bytes += size.bytes
        else:
            self.counted += size

    def trimmed(self, received: AnyInput) -> AnyInput:
        """A new input in the form in which to store it."""
        if isinstance(received, AttemptEnded) and self._retry_bytes >= TRACED_BYTES_MAX:
            return replace(received, traceback="")
        return received

    @property
    def problem(self) -> str:
        """The reason to block the run. Empty unless the journal is full."""
        if self.counted.fullness < 1:
            return ""
        reached = f"{FULL} {ENTRIES_MAX:,} entries or {JOURNAL_BYTES_MAX:,} bytes"
        if self._is_cancelled:
            return f"{reached} since its cancellation. Terminate it, and move such cleanup into child workflows"
        return f"{reached}. Cancel it to run its cleanup, and split such work with `workflow.restart`"


def _is_retry(entry: Entry) -> bool:
    """True for the outcome of an attempt that has a successor, and for a timer that starts only such successors."""
    if isinstance(entry.input, AttemptEnded):
        return entry.input.outcome in ("retry", "unsent", "rerun")
    started = entry.decision.started if entry.decision else []
    return isinstance(entry.input, Timer) and bool(started) and all(step.id.attempt > 1 for step in started)
