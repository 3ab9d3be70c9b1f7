"""What a member and its turns record about an outage of the state store. `short_outage.py` has the rule for waits."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, field
from math import inf
from typing import Final, TypeGuard

from dbgrains.core.grains.context import StoreSession
from dbgrains.errors import StorageUnavailableError
from dbgrains.errors.full_database import is_database_full

STORE_LIMIT_S: Final = 5.25
"""Five seconds without the database, and the time to reconnect. Longer waits would pile calls up in a web service."""

CHECK_S: Final = 0.1
"""The interval of the probes during a short outage, and at which a waiting method checks whether it can continue."""

LONG_OUTAGE_PROBE_S: Final = 1.0

RELAPSE_S: Final = 1.0
"""A failure this soon after a successful probe continues the outage, as with a database that can only be read."""

CallId = tuple[str, str, int, str, str | None]
"""The kind, identity and fencing token of an activation, and the method and idempotency key of a call."""


def is_outage(error: BaseException) -> TypeGuard[StorageUnavailableError]:
    """True if a database was unreachable. A full one, and state of a newer version, raise the same class."""
    return isinstance(error, StorageUnavailableError) and not (error.is_newer_state or is_database_full(error))


class StoreOutage:
    """The current or latest outage of a member's state store. One task probes it for all calls that wait."""

    def __init__(self, spawn: Callable[[Coroutine[object, object, None], str], object]) -> None:
        self._spawn = spawn
        self.is_closed = False
        """True once the member activates no more grains. No outage is recorded after that."""
        self.began_at = self._ended_at = -inf
        self._failed: StoreSession | None = None
        """The session of the latest failure, whose record is probed. None if there is no outage."""
        self.withheld_calls: dict[CallId, float] = {}
        """The deadlines of the calls whose method has run, and whose reply an expired lease has withheld."""

    @property
    def is_ongoing(self) -> bool:
        return self._failed is not None

    def record_failure(self, session: StoreSession) -> None:
        """Start an outage unless there is one."""
        if self.is_closed:
            return
        if not self.is_ongoing:
            if (now := asyncio.get_running_loop().time()) - self._ended_at > RELAPSE_S:
                self.began_at = now
            self._spawn(self._probe_until_reachable(), "dbgrains store outage")
        self._failed = session

    def record_failed_load(self, session: StoreSession, error: StorageUnavailableError) -> None:
        """Record the outage that has failed an activation, and tell its callers how long they may retry."""
        if is_outage(error) and not self.is_closed:
            self.record_failure(session)
            error._retry_until = self.began_at + STORE_LIMIT_S

    async def _probe_until_reachable(self) -> None:
        now = asyncio.get_running_loop().time
        try:
            while True:
                await asyncio.sleep(CHECK_S if now() < self.began_at + STORE_LIMIT_S else LONG_OUTAGE_PROBE_S)
                assert self._failed is not None
                with suppress(StorageUnavailableError):
                    await self._failed.probe()
                    return
        finally:
            self._failed, self._ended_at = None, now()


@dataclass(slots=True)
class TurnOutage:
    """What an outage has done to one turn."""

    failed_reads: list[StorageUnavailableError] = field(default_factory=list[StorageUnavailableError])
    """The errors of a `@readonly` method's requests, as opposed to those of its calls or of its own code."""
    is_retried_by_method: bool = False
    waited_in_vain_since: float | None = None
    """The start of the first wait that has failed, and so has used up time for which the lease was still valid."""
    waited_in_vain_s: float = 0.0
    """The total duration of such waits."""
    order: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Held by the task that waits, so that the tasks of an `asyncio.gather` continue in their original order."""
