"""The two reasons for which a grain's new calls wait for the reply to its write."""

import asyncio
from collections.abc import Awaitable, Callable

from dbgrains.actor.process import Headers
from dbgrains.model.headers import CHAIN_HEADER, OUTBOX_HEADER, REMINDER_HEADER
lazy from dbgrains.core.activation.turns.running_turns import RunningTurns


class PendingCommit:
    """Keeps the jobs and reminders that a write stores from overtaking it. Enter it while the write is in flight.

    Once the database has applied a write, any member may start the calls in it, even before the writer has its reply.
    Such a call, or a grain that it calls, could then read the writer's state from before the write. The mailbox
    prevents that only between exclusive methods. So the activation's methods wait for the reply if a grain, an outbox
    or a reminder has called them.
    """

    def __init__(self, turns: RunningTurns, settle: Callable[[], Awaitable[None]]) -> None:
        """`settle` determines whether the write was applied, if it got no reply."""
        self._turns = turns
        self._settle = settle
        self._returned = asyncio.Event()

    def __enter__(self) -> None:
        self._turns.pending_commit = self._wait

    def __exit__(self, *_: object) -> None:
        self._returned.set()

    def end(self) -> None:
        """Stop delaying calls: the outcome of the write is known."""
        self._turns.pending_commit = None
        self._turns.drop_if_unused()

    async def _wait(self, headers: Headers | None) -> None:
        if headers is None:
            return
        is_stored = OUTBOX_HEADER in headers or REMINDER_HEADER in headers
        if is_stored or CHAIN_HEADER in headers:
            await self._returned.wait()
        if is_stored:  # it fails during an outage, and is retried; other calls may read the old state then
            await self._settle()


class Replacement:
    """Holds new calls while a write replaces a value that the grain also changes with `save_later`.

    They would change the old object, so that their `save_later` had to fail.
    """

    def __init__(self, turns: RunningTurns) -> None:
        self._turns = turns
        self._done = turns.replacement = asyncio.Event()

    def end(self) -> None:
        self._turns.replacement = None
        self._turns.drop_if_unused()
        self._done.set()
