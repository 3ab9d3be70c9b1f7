"""Refresher: looks up the Redis servers at intervals in a background task, so that commands do not wait.

`SentinelClient` and `ClusterClient` each have one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from typing import Any, Final

from dbgrains.logger import get_logger
from dbgrains.util.failure_text import failure_fields
from dbgrains.util.tasks import TaskSet

AGREED_FOR_S: Final = 3.0
"""Time for which most Sentinels must name the same primary before it is followed, if its epoch is not newer than the
known one. A Redis Cluster whose epochs are older than the known ones is followed after the same time.

Sentinels tell each other of a new primary at once, and repeat it every 2 s. Keep this a second below `quarantine_s`:
members that start meanwhile use the new primary from the beginning, and it grants nothing for that long."""

FOLLOWED_AFTER_S: Final = AGREED_FOR_S + 1.0
"""Time that members may need to follow newly installed servers. `quarantine_s` must be longer."""

_PAUSE_S: Final = 0.1
"""Shortest pause between two refreshes, whatever fails meanwhile."""

UNEXPECTED: Final = "finding the redis servers failed in an unexpected way"

log = get_logger(__name__)


SILENT_ROUNDS: Final = 3
"""Rounds in a row without an answer before that is logged."""


class Refresher:
    """Calls `refresh` every `every_s`, and soon after `refresh_soon`. It returns why it has learned nothing, or "".

    It also runs the tasks that a refresh starts, such as the check of a new server. `where` names the servers in the
    log.
    """

    def __init__(self, refresh: Callable[[], Awaitable[str]], *, every_s: float, where: str) -> None:
        self._refresh = refresh
        self._every_s = every_s
        self._where = where
        self._log = log.bind(where=where)
        self._is_due = asyncio.Event()
        self._silent_rounds = 0
        self._tasks = TaskSet(self._log, UNEXPECTED)

    def start(self) -> None:
        self.spawn(self._run(), name="redis refresher")

    async def stop(self) -> None:
        await self._tasks.close()

    def refresh_soon(self) -> None:
        """Refresh at once: a command failed, and the servers may have moved."""
        self._is_due.set()

    def spawn(self, work: Coroutine[Any, Any, None], *, name: str) -> None:
        """Run a task that a refresh started, until it ends or this object is stopped."""
        self._tasks.spawn(work, name)

    async def _run(self) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._every_s):
                    await self._is_due.wait()
            self._is_due.clear()
            try:
                self._told(await self._refresh())
            except Exception as error:  # noqa: BLE001  the task must go on, or a new primary is never found
                self._log.error(UNEXPECTED, **failure_fields(error))
            await asyncio.sleep(_PAUSE_S)

    def _told(self, problem: str) -> None:
        """Say once that the servers are lost, and once that they are back: until then no fail-over is followed."""
        before, self._silent_rounds = self._silent_rounds, self._silent_rounds + 1 if problem else 0
        if self._silent_rounds == SILENT_ROUNDS:
            self._log.warning("no redis server says who is primary; a fail-over would not be followed", reason=problem)
        elif before >= SILENT_ROUNDS and not problem:
            self._log.warning("redis servers say again who is primary")

    def __repr__(self) -> str:
        return f"Refresher({self._where}, every {self._every_s:g} s)"
