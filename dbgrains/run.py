"""`run`, the program of a process whose purpose is to be a member. `member_process` has the rest.

`dbgrains` imports this module at once, so it loads nothing that `run` needs only when it is called.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dbgrains.api.cluster import Cluster


def run(cluster: Cluster, *, until: Callable[[Cluster], Awaitable[object]] | None = None) -> int:
    """Run `cluster` as this process's member until a signal, and return the process's exit code.

    Uses uvloop where it exists, and leaves what was there before out of collections of garbage. `until` is started
    once the member has joined; when it returns, the member leaves as if it had been signalled, and when it raises, it
    leaves and the error is raised here. A member that cannot join says why in the log. When a turn ignores its
    cancellation to the last, the process is ended from here.
    """
    from dbgrains.member_process import run_member

    return run_member(cluster, until=until)


def __getattr__(name: str) -> Any:
    """Find the names that this module had before `member_process`."""
    if name.startswith("__"):  # the import system asks for `__path__`
        raise AttributeError(f"module 'dbgrains.run' has no attribute {name!r}")
    from dbgrains import member_process

    return getattr(member_process, name)
