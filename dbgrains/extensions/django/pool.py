"""The connections of one member that no turn is using."""

import math
import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final

IDLE_S: Final = 1.0
"""When an unused connection is closed. `DROP DATABASE`, at the end of `manage.py test`, waits 5 seconds for that."""


@dataclass(eq=False)
class Pooled:
    driver: Any
    """The connection of the database's driver."""
    alias: str
    parameters: object
    """What it was opened with. An application may point one alias at each tenant's database."""
    isolation_level: object
    modes: object
    expires_at: float

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self.expires_at

    def close(self) -> None:
        with suppress(Exception):  # it is broken or closed already
            self.driver.close()


class Pool:
    """Thread-safe. It never waits: `Scheduler` limits the demand."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.pid = os.getpid()
        self.warned_at = -math.inf
        """When a turn last reported the database's connection limit."""
        self._lock = threading.Lock()
        self._idle_since: dict[Pooled, float] = {}
        self._is_expiring = False

    def take(self, alias: str) -> Pooled | None:
        """Return the most recently used connection, or None if the caller should connect."""
        with self._lock:
            found = next((connection for connection in reversed(self._idle_since) if connection.alias == alias), None)
            if found:
                del self._idle_since[found]
            return found

    def put(self, connection: Pooled) -> None:
        """Add a connection that has been reset."""
        with self._lock, suppress(RuntimeError):  # if no thread can start, the next call retries
            self._idle_since[connection] = time.monotonic()
            if not self._is_expiring:
                threading.Thread(target=self._expire, name="dbgrains query pool", daemon=True).start()
                self._is_expiring = True

    def _expire(self) -> None:
        has_more = True
        while has_more:
            time.sleep(IDLE_S / 4)
            with self._lock:
                expired = [
                    connection for connection, since in self._idle_since.items() if time.monotonic() - since >= IDLE_S
                ]
                for connection in expired:
                    del self._idle_since[connection]
                has_more = self._is_expiring = bool(self._idle_since)
            for connection in expired:
                connection.close()
