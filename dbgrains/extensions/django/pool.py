"""The connections of one member that no function is using."""

from __future__ import annotations

import os
import threading
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, Final
from weakref import WeakSet

from dbgrains.extensions.django.sql import Builtins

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
    owner: object = None
    """Set while its last turn runs, which gets it back unless another turn needs it."""
    has_old_cursors: bool = False
    """True if closed cursors of its owner still refer to it. Another turn then replaces it."""

    @property
    def is_reusable(self) -> bool:
        return not self.is_expired and not self.has_old_cursors

    @property
    def is_expired(self) -> bool:
        return time.monotonic() >= self.expires_at


class Pool:
    """Thread-safe. It never waits: `Scheduler` limits the demand."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.pid = os.getpid()
        self.builtins: dict[str, Builtins] = {}
        """By alias, from its first connection."""
        self._lock = threading.Lock()
        self._open = WeakSet[Pooled]()
        self._idle_since: dict[Pooled, float] = {}
        self._is_expiring = False

    def add(self, connection: Pooled) -> None:
        with self._lock:
            self._open.add(connection)

    def take(self, alias: str, *, can_connect: bool) -> Pooled | None:
        """Return a connection that still needs a reset, or None if the caller should connect."""
        with self._lock:
            idle = [one for one in self._idle_since if one.alias == alias]
            found = next((one for one in reversed(idle) if one.owner is None), None)
            if not found and idle and (not can_connect or sum(one.alias == alias for one in self._open) >= self.size):
                found = idle[0]
            if found:
                del self._idle_since[found]
            return found

    def take_back(self, connection: Pooled, owner: object) -> bool:
        with self._lock:
            return connection.owner is owner and self._idle_since.pop(connection, None) is not None

    def put(self, connection: Pooled, owner: object) -> None:
        with self._lock, suppress(RuntimeError):  # if no thread can start, the next call retries
            connection.owner, self._idle_since[connection] = owner, time.monotonic()
            if not self._is_expiring:
                threading.Thread(target=self._expire, name="dbgrains query pool", daemon=True).start()
                self._is_expiring = True

    def close(self, connection: Pooled) -> None:
        with self._lock:
            self._open.discard(connection)
        with suppress(Exception):  # it is broken or closed already
            connection.driver.close()

    def _expire(self) -> None:
        has_more = True
        while has_more:
            time.sleep(IDLE_S / 4)
            with self._lock:
                old = [one for one, since in self._idle_since.items() if time.monotonic() - since >= IDLE_S]
                expired = [one for index, one in enumerate(old) if one.owner is None or index >= self.size]
                for connection in expired:
                    del self._idle_since[connection]
                has_more = self._is_expiring = bool(self._idle_since)
            for connection in expired:
                self.close(connection)
