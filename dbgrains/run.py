"""`run`, the entry point of a dedicated member process. The implementation is in `dedicated_member`.

`dbgrains` imports this module eagerly, so it defers its own imports until `run` is called.
"""

from collections.abc import Awaitable, Callable

lazy from dbgrains.cluster.cluster import Cluster
lazy from dbgrains.cluster.dedicated_member import run_member


def run(cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None) -> int:
    """Run `cluster` as a member until SIGTERM or SIGINT, and return the exit code for the process.

    `until` is called with the cluster once the member has joined. When it returns, the member shuts down gracefully. If
    it raises, the member shuts down and the exception propagates. A failure to join is logged and reflected in the exit
    code.

    Uses uvloop where available, and excludes long-lived objects from garbage collection (`gc.freeze`). If a turn keeps
    ignoring cancellation, this function terminates the process instead of returning.
    """
    return run_member(cluster, until=until)
