"""Runs Python as PID 1. `tests.long.compose.pid1` uses real containers."""

import shutil
import subprocess
import sys

UNSHARE = ["unshare", "--user", "--map-root-user", "--pid", "--fork", "--kill-child"]

IMITATION = """
import ctypes, os, signal
os.getpid = lambda: 1
for number in (signal.SIGTERM, signal.SIGALRM):
    ctypes.CDLL(None).signal(int(number), ctypes.c_void_p(int(signal.SIG_IGN)))
"""
"""For hosts without user namespaces: the kernel discards the signals, while Python reports their default action."""


def as_pid1(source):
    if shutil.which("unshare") and subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode == 0:
        return [*UNSHARE, sys.executable, "-c", source]
    return [sys.executable, "-c", IMITATION + source]
