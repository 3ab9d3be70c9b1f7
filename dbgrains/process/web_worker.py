"""Identify the web server that started this process as one of its workers."""

import multiprocessing
import os
from contextlib import suppress
from pathlib import Path


def server_id() -> str | None:
    """Return an ID that only the workers of one server on this host share, or None if this process is no worker.

    uvicorn, Hypercorn and Granian start their workers with `multiprocessing`, and Gunicorn forks them.
    """
    if multiprocessing.parent_process() is None and not os.environ.get("SERVER_SOFTWARE", "").startswith("gunicorn"):
        return None
    with suppress(OSError):  # containers can share an address, and each has its own process 1
        return f"{os.getppid()}-{Path('/proc/self/ns/pid').stat().st_ino}"
    return str(os.getppid())
