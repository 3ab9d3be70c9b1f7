"""Refreshes the Sentinel or Cluster topology in the background, so that commands do not wait for it."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Final

from dbgrains.concurrency.periodic import PeriodicTask
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.errors.failure_text import failure_fields
from dbgrains.logs.logger import get_logger

AGREED_FOR_S: Final = 3.0
"""Time that a majority of Sentinels must agree on a primary whose epoch is not newer than the known one, before it is
used. A Redis Cluster with older epochs is accepted after the same time.

Sentinels announce a new primary to each other immediately, and then every 2 s. Keep this a second below `quarantine_s`:
members that start during this time use the new primary right away, and it issues no grants for that long.
"""

FOLLOWED_AFTER_S: Final = AGREED_FOR_S + 1.0
"""Time that members may need to switch to replaced servers. `quarantine_s` must be longer."""

_PAUSE_S: Final = 0.1
"""Minimum interval between refreshes, however many commands fail."""

UNEXPECTED: Final = "finding the redis servers failed in an unexpected way"

log = get_logger(__name__)


SILENT_ROUNDS: Final = 3
"""Consecutive failed refreshes before a warning is logged."""


class Refresher:
    """Calls `refresh` every `every_s`, and on demand. `refresh` returns an error message, or an empty string on
    success.

    It also owns the tasks that a refresh starts, such as the check of a new server. `where` identifies the servers in
    logs.
    """

    def __init__(self, refresh: Callable[[], Awaitable[str]], *, every_s: float, where: str) -> None:
        self._refresh = refresh
        self._every_s = every_s
        self._log = log.bind(where=where)
        self._periodic = PeriodicTask()
        self._silent_rounds = 0
        self._tasks = TaskSet(self._log, UNEXPECTED)

    def start(self) -> None:
        self._periodic.start(self._run, lambda: self._every_s, name="redis refresher")

    async def stop(self) -> None:
        await self._periodic.stop()
        await self._tasks.close()

    def refresh_soon(self) -> None:
        """Refresh now, because a command failed and the topology may have changed."""
        self._periodic.run_soon()

    def spawn(self, work: Coroutine[object, object, None], *, name: str) -> None:
        """Run a task until it finishes or the refresher is stopped."""
        self._tasks.spawn(work, name)

    async def _run(self) -> bool:
        try:
            self._log_outage(await self._refresh())
        except Exception as error:  # noqa: BLE001  the loop must continue, or a new primary would never be found
            self._log.error(UNEXPECTED, **failure_fields(error))
        await asyncio.sleep(_PAUSE_S)
        return True

    def _log_outage(self, problem: str) -> None:
        """Log once when discovery starts failing, and once when it recovers. Failovers go unnoticed in between."""
        was_reported = self._silent_rounds >= SILENT_ROUNDS
        self._silent_rounds = self._silent_rounds + 1 if problem else 0
        if self._silent_rounds == SILENT_ROUNDS:
            self._log.warning("no redis server says who is primary; a fail-over would not be followed", reason=problem)
        elif was_reported and not problem:
            self._log.warning("redis servers say again who is primary")
