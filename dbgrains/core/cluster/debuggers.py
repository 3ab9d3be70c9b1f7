"""Recognizes a thread that is stopped in a debugger, so that a breakpoint is not mistaken for a hung member.

Only the stack shows that. A trace function may belong to coverage.py or a profiler, libraries import `pdb` without
using it, and debugpy may listen for months without a client. An audit hook would slow down the whole process.
"""

import sys
import threading
from types import FrameType
from typing import Final

was_used: Final = threading.Event()
"""Set once a debugger has stopped an event loop of this process. Never cleared: stepping stops it again and again."""

_BDB_STOPS: Final = ("interaction", "user_call", "user_line", "user_return", "user_exception", "user_opcode")
"""The methods in which a `bdb.Bdb`, such as pdb, ipdb or PuDB, holds a stopped thread. Others run without a stop."""

_PYDEVD_WAIT: Final = "do_wait_suspend"
"""The function in which pydevd, the engine of debugpy and PyCharm, holds a stopped thread."""


def is_stopped(thread_id: int) -> bool:
    frame = sys._current_frames().get(thread_id)
    while frame is not None:
        if _is_bdb_stop(frame) or frame.f_code.co_name == _PYDEVD_WAIT:
            return True
        frame = frame.f_back
    return False


def _is_bdb_stop(frame: FrameType) -> bool:
    if frame.f_code.co_name not in _BDB_STOPS:
        return False
    return any(base.__module__ == "bdb" for base in type(frame.f_locals.get("self")).__mro__)


def keep_running(thread: threading.Thread) -> None:
    """Exempt a thread from pydevd, which otherwise stops all threads at a breakpoint. Call this before it starts."""
    vars(thread).update(pydev_do_not_trace=True, is_pydev_daemon_thread=True)
