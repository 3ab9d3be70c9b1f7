"""Let signals end the first process of a container.

Linux discards a signal to PID 1 unless that process has a handler for it (`pid_namespaces(7)`). These handlers replace
the default action there. Other processes keep the real one.
"""

import os
import signal
from types import FrameType
from typing import NoReturn
lazy import ctypes


def exit_on_sigterm() -> None:
    """Make PID 1 exit with 143 on SIGTERM, until another handler is installed. Call this from the main thread."""
    if os.getpid() == 1 and signal.getsignal(signal.SIGTERM) is signal.SIG_DFL:
        signal.signal(signal.SIGTERM, default_action)


def default_action(number: int, _: FrameType | None) -> NoReturn:
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)  # ends a forked child, which inherits this handler
    os._exit(128 + number)


def exit_on_sigalrm() -> None:
    """Make PID 1 exit with 14 on SIGALRM. `signal.getsignal` still reports the default action.

    A Python handler cannot run while C code hangs. So the handler is libc's `_exit`, which gets the signal's number as
    the exit code.
    """
    if os.getpid() == 1:
        libc = ctypes.CDLL(None)
        libc.signal(int(signal.SIGALRM), libc["_exit"])
