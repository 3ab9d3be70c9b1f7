"""GrpcProcess: whether grpcio works in this process: not after some forks."""

from __future__ import annotations

import gc
import os
import time
from pathlib import Path
from typing import Final
from weakref import WeakSet

from dbgrains.errors import ConfigError

_THREADS_END_S: Final = 0.5
"""Longest time that a fork waits for the end of gRPC's threads. They need some milliseconds."""


class GrpcProcess:
    """Knows if gRPC works in this process. After a fork it may not.

    A forked process lacks the threads that gRPC had, and each call would wait for them for ever. gRPC ends its threads
    when the last of its objects is gone, so a fork after that does no harm.
    """

    def __init__(self) -> None:
        self._users: WeakSet[object] = WeakSet()
        self._has_run = False
        self._lacks_threads = False

    def enter(self, user: object) -> None:
        """Note that `user` uses gRPC until `leave`. Raises ConfigError if gRPC does not work here."""
        if self._lacks_threads:
            raise ConfigError(
                "this process cannot use grpcio: it was forked from one with a running GrpcServer or grpcio transport, "
                "and gRPC does not work after that. Start it by multiprocessing.get_context('spawn') or 'forkserver', "
                "or fork it before the cluster starts"
            )
        self._users.add(user)
        self._has_run = True

    def leave(self, user: object) -> None:
        """Note that `user` uses gRPC no more."""
        self._users.discard(user)

    def before_fork(self) -> None:
        """Let gRPC end its threads if it has no user any more. Its objects may wait for the garbage collection."""
        if self._has_run and not self._users:
            gc.collect()
            end = time.monotonic() + _THREADS_END_S
            while _has_grpc_threads() and time.monotonic() < end:
                time.sleep(0.001)
            self._has_run = _has_grpc_threads()

    def after_fork(self) -> None:
        """Called in the new process."""
        self._lacks_threads = self._lacks_threads or self._has_run


def _has_grpc_threads() -> bool:
    """True if gRPC has threads in this process, or the system does not tell their names."""
    try:
        names = [Path(task, "comm").read_text() for task in Path("/proc/self/task").iterdir()]
    except OSError:  # no /proc, or a thread has just ended
        return True
    return any(name.startswith(("event_engine", "grpc")) for name in names)


GRPC_PROCESS: Final = GrpcProcess()
if hasattr(os, "register_at_fork"):  # not on Windows
    os.register_at_fork(before=GRPC_PROCESS.before_fork, after_in_child=GRPC_PROCESS.after_fork)
