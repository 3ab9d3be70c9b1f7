"""Aggregates a log event that thousands of objects emit at the same time.

The first occurrence is logged immediately. Further ones are counted, and logged as one line with three examples: after
one second, and then at doubling intervals. Two events are the same if their name and their `same` fields match. The
`about` fields identify the individual object.
"""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from dbgrains.errors.bugs import RecentBugs, is_bug, is_deliberate
from dbgrains.errors.failure_text import failure_fields, headline_of, leaves_of
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.logs.logger import Logger

EXAMPLES_MAX: Final = 3

INTERVAL_MIN_S: Final = 1.0

INTERVAL_MAX_S: Final = 60.0
"""The longest interval between two summaries of one event."""

type _Key = tuple[object, ...]


@dataclass(slots=True)
class _Occurrences:
    """The occurrences of one event since its last log line."""

    level: str
    event: str
    same: Mapping[str, object]
    timer: asyncio.TimerHandle
    summaries: int = 0
    """The summary lines logged so far. Each doubles the interval."""
    count: int = 0
    examples: list[Mapping[str, object]] = field(default_factory=list)


class LogSummary:
    """The aggregated events of one component, which must `close` this object when it stops."""

    __slots__ = ("_bugs", "_log", "_logged", "_repeats")

    def __init__(self, log: Logger) -> None:
        self._log = log
        self._repeats: dict[_Key, _Occurrences] = {}
        self._logged: set[_Key] = set()
        self._bugs = RecentBugs()

    def info(
        self, event: str, about: Mapping[str, object], failure: BaseException | None = None, /, **same: object
    ) -> None:
        self._add("info", event, about, failure, same)

    def warning(
        self, event: str, about: Mapping[str, object], failure: BaseException | None = None, /, **same: object
    ) -> None:
        """Log `event` as a warning. `about` has the fields that differ between occurrences.

        Only the first `failure` is logged with a traceback, because formatting one takes longer than most turns.
        """
        self._add("warning", event, about, failure, same)

    def warning_once(self, event: str, about: Mapping[str, object], /, **same: object) -> None:
        """Log a mistake in application code once. `same` must identify code, not data, because it is kept forever."""
        key = (event, *same.values())
        if key not in self._logged:
            self._logged.add(key)
            self._log.warning(event, **same, **about)

    def error(
        self, event: str, about: Mapping[str, object], failure: BaseException | None = None, /, **same: object
    ) -> None:
        self._add("error", event, about, failure, same)

    def failure(self, event: str, about: Mapping[str, object], error: BaseException, /, **same: object) -> None:
        """Log an exception of application code: a new bug as an error, and anything else as a warning.

        A deliberate `GrainError` is logged without a traceback.
        """
        if self.report_bug(event, about, error, **same):
            self._count_repeats("warning", event, same)
        elif all(map(is_deliberate, leaves_of(error))):
            self._add("warning", event, {**about, "error": headline_of(error)}, None, same)
        else:
            self._add("warning", event, about, error, same)

    def report_bug(self, event: str, about: Mapping[str, object], error: BaseException, /, **same: object) -> bool:
        """If `error` is a new bug, log it for error trackers and return True."""
        is_new = is_bug(error) and self._bugs.add((event, *same.values()), error, asyncio.get_running_loop().time())
        if is_new:
            self._log.bug(event, error, **same, **about, **failure_fields(error))
        return is_new

    def close(self) -> None:
        """Log the remaining counts, and cancel the timers."""
        for repeats in self._repeats.values():
            repeats.timer.cancel()
            self._log_repeats(repeats)
        self._repeats.clear()

    def _add(
        self,
        level: str,
        event: str,
        about: Mapping[str, object],
        failure: BaseException | None,
        same: Mapping[str, object],
    ) -> None:
        repeats = self._repeats.get((level, event, *same.values()))
        if repeats is None:
            self._count_repeats(level, event, same)
            described = {} if failure is None else failure_fields(failure)
            getattr(self._log, level)(event, **same, **about, **described)
            return
        repeats.count += 1
        if len(repeats.examples) < EXAMPLES_MAX:
            repeats.examples.append(about if failure is None else {**about, "error": headline_of(failure)})

    def _count_repeats(self, level: str, event: str, same: Mapping[str, object]) -> None:
        key = (level, event, *same.values())
        if key not in self._repeats:
            self._repeats[key] = _Occurrences(level, event, same, self._timer(key, summaries=0))

    def _timer(self, key: _Key, summaries: int) -> asyncio.TimerHandle:
        interval_s = backoff_s(summaries, first_s=INTERVAL_MIN_S, max_s=INTERVAL_MAX_S)
        return asyncio.get_running_loop().call_later(interval_s, self._interval_over, key)

    def _interval_over(self, key: _Key) -> None:
        repeats = self._repeats[key]
        if not repeats.count:
            del self._repeats[key]
            return
        self._log_repeats(repeats)
        repeats.count, repeats.examples = 0, []
        repeats.summaries += 1
        repeats.timer = self._timer(key, repeats.summaries)

    def _log_repeats(self, repeats: _Occurrences) -> None:
        if repeats.count:
            getattr(self._log, repeats.level)(
                repeats.event, **repeats.same, more=repeats.count, examples=repeats.examples
            )

    def __repr__(self) -> str:
        return f"LogSummary({sum(repeats.count for repeats in self._repeats.values())} events not logged)"
