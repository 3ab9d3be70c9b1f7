"""Connections belong to the event loop that has opened them.

Another thread would corrupt their state. A forked process would write to its parent's sockets, and the parent would
take the answers for its own.
"""

from __future__ import annotations

import asyncio

from dbgrains.errors import WrongLoopError


def check_own_loop(own: asyncio.AbstractEventLoop | None, what: str) -> None:
    """Raise WrongLoopError if the running code is not on the loop `own`, unless that is unknown or closed."""
    if own is not None and own is not asyncio.get_running_loop() and not own.is_closed():
        raise WrongLoopError(
            f"{what} was used from another event loop or a forked process; nothing was sent. From another thread use "
            "asyncio.run_coroutine_threadsafe(..., cluster.loop); in another process start a cluster of its own"
        )
