"""The background loop of a polling provider, which renews its registration and rereads the member list."""

from collections.abc import Awaitable, Callable, Mapping
from datetime import timedelta

from dbgrains.concurrency.periodic import PeriodicTask
from dbgrains.config.durations import in_seconds
from dbgrains.errors import ConfigError, StorageError
from dbgrains.errors.failure_text import failure_fields
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger

log = get_logger(__name__)


class RefreshLoop:
    """Calls a provider's `refresh` periodically and on demand, until it returns False. It continues after errors."""

    def __init__(self) -> None:
        self._periodic = PeriodicTask()
        self.trouble = ""
        """The error of the last refresh, or an empty string."""

    def start(
        self,
        services: ClusterServices,
        refresh: Callable[[], Awaitable[bool]],
        *,
        interval_s: float | timedelta | Callable[[], float | timedelta] | None = None,
    ) -> None:
        """Start refreshing in a background task.

        `interval_s` defaults to the lease's `renew_interval_s`. If it is a function, it is called before each sleep.
        """
        interval = services.config.lease.renew_interval_s if interval_s is None else interval_s

        def jittered_s() -> float:  # so that members that started together do not renew together
            return in_seconds(interval() if callable(interval) else interval) * services.random.uniform(0.9, 1.0)

        self._periodic.start(lambda: self._refresh(services, refresh), jittered_s, name="dbgrains member list")

    async def stop(self) -> None:
        """Stop the loop, cancelling any refresh in progress. Does nothing before `start`."""
        await self._periodic.stop()

    def refresh_soon(self) -> None:
        self._periodic.run_soon()

    async def _refresh(self, services: ClusterServices, refresh: Callable[[], Awaitable[bool]]) -> bool:
        try:
            is_registered = await refresh()
        except (StorageError, ConfigError) as error:
            if not self.trouble:
                log.warning("member list not refreshed, the last one stays", **log_fields(services), error=str(error))
            self.trouble = str(error) or type(error).__name__
            return True
        except Exception as error:  # noqa: BLE001  a failing listener must not stop the renewals
            log.error("member list not applied", **log_fields(services), **failure_fields(error))
            return True
        if self.trouble:
            log.info("member list refreshed again", **log_fields(services))
        self.trouble = ""
        return is_registered


def log_fields(services: ClusterServices) -> Mapping[str, str]:
    return {"cluster": services.cluster_name, "member": services.member.id}
