"""RefreshLoop: renews a provider's registration and reads the member list again, at intervals and when asked to.

Providers that ask for their list again and again have one: `dbgrains.backends.discovery.kv_provider`, and several of
`dbgrains.providers`.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress

from dbgrains.errors import ConfigError, StorageError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.util.failure_text import failure_fields
from dbgrains.util.tasks import new_task

log = get_logger(__name__)


class RefreshLoop:
    """Calls a provider's `refresh` for as long as that returns True. After an error it goes on."""

    def __init__(self) -> None:
        self._due = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        self.trouble = ""
        """The error of the last refresh; empty when there was none."""

    def start(
        self,
        services: ClusterServices,
        refresh: Callable[[], Awaitable[bool]],
        *,
        interval_s: float | Callable[[], float] | None = None,
    ) -> None:
        """Refresh from now on, in a task. `interval_s`: None for that of the cluster's lease; a function is asked
        before each pause.
        """
        if interval_s is None:
            interval_s = services.config.lease.renew_interval_s
        self._task = new_task(self._run(services, refresh, interval_s), name="dbgrains member list")

    async def stop(self) -> None:
        """End the task, also within a refresh. Does nothing before `start`."""
        task, self._task = self._task, None
        if task is not None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def refresh_soon(self) -> None:
        self._due.set()

    async def _run(
        self,
        services: ClusterServices,
        refresh: Callable[[], Awaitable[bool]],
        interval_s: float | Callable[[], float],
    ) -> None:
        while True:
            pause_s = interval_s() if callable(interval_s) else interval_s
            # Random, so that members that started together don't renew together.
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_s * services.random.uniform(0.9, 1.0)):
                    await self._due.wait()
            self._due.clear()
            try:
                go_on = await refresh()
            except (StorageError, ConfigError) as error:
                if not self.trouble:
                    log.warning(
                        "member list not refreshed, the last one stays", **log_fields(services), error=str(error)
                    )
                self.trouble = str(error) or type(error).__name__
                continue
            except Exception as error:  # noqa: BLE001  a listener failed, and the registration must go on
                log.error("member list not applied", **log_fields(services), **failure_fields(error))
                continue
            if self.trouble:
                log.info("member list refreshed again", **log_fields(services))
            self.trouble = ""
            if not go_on:
                return


def log_fields(services: ClusterServices) -> Mapping[str, str]:
    return {"cluster": services.cluster_name, "member": services.member.id}
