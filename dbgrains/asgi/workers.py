"""Warns when several workers of a web server each run their own single-process cluster.

A worker cannot ask its server how many workers there are, and `--reload` also runs its one worker in a child process.
So each worker tries to lock a file that is named after the parent process and the cluster. A worker that finds the file
locked has a sibling.
"""

import hashlib
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from dbgrains.cluster.cluster import Cluster
from dbgrains.logs.logger import get_logger
from dbgrains.process.web_worker import server_id

log = get_logger(__name__)


@contextmanager
def warning_of_isolated_workers(cluster: Cluster) -> Iterator[None]:
    """Warn if another worker of the same server runs this cluster too, and the two cannot find each other."""
    with ExitStack() as stack:
        if cluster.provider is None and server_id() is not None and _has_sibling(cluster.name, stack):
            log.warning(
                "several web workers run this cluster without Redis, so they share nothing",
                cluster=cluster.name,
                detail="each worker activates its own copy of every grain",
                help="pass redis= or postgres= to Cluster, or run one worker",
            )
        yield


def _has_sibling(cluster: str, stack: ExitStack) -> bool:
    """Try to hold the lock until `stack` closes. Returns True if another process holds it."""
    try:
        import fcntl
    except ImportError:  # as on Windows
        return False

    with suppress(OSError):  # without a writable temporary directory there is no warning
        name = f"dbgrains-{os.getppid()}-{hashlib.sha256(cluster.encode()).hexdigest()[:16]}.lock"
        path = Path(tempfile.gettempdir(), name)
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
        stack.callback(os.close, descriptor)
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError, PermissionError:
            return True
        stack.callback(path.unlink, missing_ok=True)
    return False
