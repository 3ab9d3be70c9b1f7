"""The pending saves of a grain that stops or restarts. Unlike those of `write_behind`, they hold its mailbox."""

import asyncio
from contextlib import suppress
from typing import Final

from dbgrains.actor.messages import Stopping
from dbgrains.errors import StateFencedError, StorageUnavailableError
from dbgrains.state.commit.writer_state import Ended
from dbgrains.state.save_slots import RETRY_S
from dbgrains.state.write_behind import WriteBehind, try_pending_saves
lazy from dbgrains.state.session import StateSession

WRITE_WAIT_S: Final = 1.0
"""The longest time for which a write delays `on_stopping`, of its own grain or of the next one in a shutdown."""


async def save_before_hook(session: StateSession) -> None:
    """Make one attempt before `on_stopping`, which does not wait for a write that hangs, or before a restart."""
    if not isinstance(session.context.message, Stopping):
        await try_pending_saves(session)
        return
    saves = WriteBehind.of(session)
    with suppress(TimeoutError):
        async with asyncio.timeout(0 if saves.has_outage else WRITE_WAIT_S):
            if saves.is_writing(session):  # an earlier write, which may lack the latest changes
                await asyncio.wait((saves.write_in_turn(session),))
            await asyncio.wait((saves.write_in_turn(session),))


async def save_before_stopping(session: StateSession) -> None:
    """Save the pending values of a grain that is stopping.

    A background task may call `save_later` during that write, which takes a second one. It cannot do so again, or a
    busy task would keep the grain from stopping.
    """
    saves = WriteBehind.of(session)
    if saves.is_writing(session):  # an earlier write, which may lack the latest changes
        await _write(session)
    if session.has_pending_saves and await _save_through_outage(session) and session.has_pending_saves:
        saves.closed.add(session)
        await _save_through_outage(session)


async def _write(session: StateSession) -> Exception | None:
    """Finish the grain's current write, or make one. If it hangs, let a shutdown stop other grains in the meantime."""
    saves, stopping = WriteBehind.of(session), session.context.hosted.activator.stopping
    stopping.restart_stop_timeout(session.context)
    write = saves.write_in_turn(session)
    if not saves.has_outage:
        await asyncio.wait((write,), timeout=WRITE_WAIT_S)
    with stopping.only_waiting():
        return await write


async def _save_through_outage(session: StateSession) -> bool:
    """Save the pending values, and wait for the end of an outage if necessary. Returns False if that has failed.

    Giving up would lose the changes, and help no caller: the next activation needs the same database. The wait ends
    when the member loses the grain, or reaches the end of its shutdown timeout.
    """
    context = session.context
    stopping = context.hosted.activator.stopping
    while isinstance(error := await _write(session), StorageUnavailableError | StateFencedError):
        if type(session.state) is Ended or stopping.is_dropped(context):
            return False
        stopping.restart_stop_timeout(context)
        with stopping.only_waiting():
            await asyncio.sleep(RETRY_S)
    return error is None


def report_lost_saves(session: StateSession) -> None:
    """Log that an activation has ended with pending saves."""
    context = session.context
    context.hosted.activator.stopping.record_lost_saves()
    context.system.summary.error(
        "changes are lost, because their grain stopped before save_later could save them",
        {"identity": context.identity, "states": [value.name for value in session.values if value.has_pending_save]},
        kind=context.kind,
    )
