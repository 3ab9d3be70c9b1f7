"""Detects forks after which grpcio does not work."""

import gc
import os
import time
from pathlib import Path
from typing import Final
from weakref import WeakSet

from dbgrains.errors import ConfigError

_THREADS_END_S: Final = 0.5
"""A fork's longest wait for gRPC's threads to exit. They take a few milliseconds."""


class GrpcProcess:
    """Tracks whether gRPC is usable in this process.

    A forked child lacks gRPC's threads, so every call would hang. gRPC stops its threads when its last object is
    collected, and a fork after that is safe.
    """

    def __init__(self) -> None:
        self._users: WeakSet[object] = WeakSet()
        self._has_run = False
        self._lacks_threads = False

    def enter(self, user: object) -> None:
        """Register a user of gRPC until `leave`. Raises ConfigError if gRPC is unusable here."""
        if self._lacks_threads:
            raise ConfigError(
                "this process cannot use grpcio: it was forked from one with a running GrpcServer or grpcio transport, "
                "and gRPC does not work after that. Start it by multiprocessing.get_context('spawn') or 'forkserver', "
                "or fork it before the cluster starts"
            )
        self._users.add(user)
        self._has_run = True

    def leave(self, user: object) -> None:
        self._users.discard(user)

    def before_fork(self) -> None:
        """If gRPC has no users, collect its objects and wait for its threads to exit."""
        if self._has_run and not self._users:
            gc.collect()
            end = time.monotonic() + _THREADS_END_S
            while _has_grpc_threads() and time.monotonic() < end:
                time.sleep(0.001)
            self._has_run = _has_grpc_threads()

    def after_fork(self) -> None:
        """Called in the child process."""
        self._lacks_threads = self._lacks_threads or self._has_run


def _has_grpc_threads() -> bool:
    """True if gRPC has threads in this process, or if the platform does not list thread names."""
    try:
        names = [Path(task, "comm").read_text() for task in Path("/proc/self/task").iterdir()]
    except OSError:  # no /proc, or a thread has just ended
        return True
    return any(name.startswith(("event_engine", "grpc")) for name in names)


GRPC_PROCESS: Final = GrpcProcess()
if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=GRPC_PROCESS.before_fork, after_in_child=GRPC_PROCESS.after_fork)
