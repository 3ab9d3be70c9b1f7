"""Checks that this Python behaves as `cpython` and `cleanup` assume, before a member hosts workflows.

Otherwise a change in asyncio or in the compiler would silently skip refunds. Each probe is a small program for a
`WorkflowLoop`, and returns whether it saw the expected behavior.

Checks for a user's mistakes have no probe: a correct workflow does not need them, so they must not stop a member.
"""

import asyncio
import platform
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from functools import cache
from typing import Final

from dbgrains.errors import ConfigError
from dbgrains.errors.failure_text import headline_of
from dbgrains.workflows.replay import legacy_cleanup
from dbgrains.workflows.replay.cleanup import cleanup_depth
from dbgrains.workflows.replay.loop import WorkflowLoop, call_outside_task
from dbgrains.workflows.replay.task import current_task

_Probe = Callable[[], Coroutine[object, None, bool]]


async def check_python() -> None:
    """Raise ConfigError if a probe fails. The probes run once per process."""
    if failed := await call_outside_task(asyncio.get_running_loop(), failed_probes):
        raise ConfigError(
            f"cannot host workflows on {platform.python_implementation()} {platform.python_version()}: they rely on "
            f"internals of Python, which differ here for {', '.join(failed)}. Upgrade dbgrains, or use CPython 3.15 "
            "without libraries that patch asyncio"
        )


@cache
def failed_probes() -> list[str]:
    failed: list[str] = []
    for subject, probe in _PROBES.items():
        try:
            if not _passes(probe):
                failed.append(subject)
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001  a changed internal may raise anything
            failed.append(f"{subject} ({headline_of(error)})")
    return failed


def _passes(probe: _Probe) -> bool:
    loop = WorkflowLoop()
    task = loop.spawn(probe())
    loop.run(0)
    while not task.done() and (due_us := loop.next_timer_us) is not None:
        loop.run(due_us)
    # asyncio reports cancelled timers through a private method of the loop.
    return task.done() and task.result() and loop.next_timer_us is None


async def _step() -> bool:
    """Defer a cancellation, as a step does. Returns whether its shield is active at the end."""
    task = current_task()
    with task.shield_if_in_cleanup() as shield:
        with suppress(asyncio.CancelledError):
            await asyncio.sleep(10)
        task.redeliver_cancellation(0)
        return shield.is_active()


async def _defers_timeout(work: Callable[[], Awaitable[object]]) -> bool:
    """True if `work` returns although a timeout expires in it, and the timeout interrupts the next sleep."""
    has_returned = False
    try:
        async with asyncio.timeout(1):
            await work()
            has_returned = True
            await asyncio.sleep(100)
    except TimeoutError:
        return has_returned
    return False


async def _finds_finally() -> bool:
    async def look() -> tuple[int, bool]:
        return cleanup_depth(), legacy_cleanup.is_in_finally()

    seen: list[tuple[int, bool]] = []
    try:
        seen.append(await look())
    finally:
        try:
            seen.append(await look())
        finally:
            seen.append(await look())
    return seen == [(0, False), (1, True), (2, True)]


async def _group_in_cleanup() -> None:
    try:
        await asyncio.sleep(0)
    finally:
        async with asyncio.TaskGroup() as group:
            group.create_task(_step())


async def _timeout_ends_shield() -> bool:
    try:
        await asyncio.sleep(0)
    finally:
        async with asyncio.timeout(1):
            is_shielded_inside = await _step()
        is_shielded_after = await _step()
    return is_shielded_after and not is_shielded_inside


_PROBES: Final[dict[str, _Probe]] = {
    "`finally`": _finds_finally,
    "`gather`": lambda: _defers_timeout(lambda: asyncio.gather(_step(), _step())),
    "`wait_for`": lambda: _defers_timeout(lambda: asyncio.wait_for(_step(), 100)),
    "`TaskGroup`": lambda: _defers_timeout(_group_in_cleanup),
    "`timeout`": _timeout_ends_shield,
}
