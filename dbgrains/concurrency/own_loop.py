"""Checks that a connection is used only on the event loop that opened it.

Another thread would corrupt its state. A forked process would write to its parent's socket, and the parent would
mistake the replies for its own.
"""

import asyncio

from dbgrains.errors import WrongLoopError


def wrong_loop_advice(own: asyncio.AbstractEventLoop) -> str:
    """Return the fix for code that uses a cluster on the current loop, although the cluster runs on `own`."""
    if own.is_closed():
        return (
            "Its own loop is closed: each `asyncio.run` has a new one. Start and use the cluster in the same "
            "`asyncio.run`, or use `SyncCluster` in synchronous code"
        )
    usual = "Use asyncio.run_coroutine_threadsafe(..., cluster.loop), or start a cluster on each loop"
    return getattr(asyncio.get_running_loop(), "__dbgrains_advice__", usual)


def check_own_loop(own: asyncio.AbstractEventLoop | None, what: str) -> None:
    """Raise `WrongLoopError` unless the current loop is `own`, or `own` is None or closed."""
    if own is not None and own is not asyncio.get_running_loop() and not own.is_closed():
        raise WrongLoopError(
            f"{what} was used from another event loop or a forked process; nothing was sent. From another thread use "
            "asyncio.run_coroutine_threadsafe(..., cluster.loop); in another process start a cluster of its own"
        )
