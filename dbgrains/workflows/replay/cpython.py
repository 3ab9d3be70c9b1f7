"""What workflows use of CPython's private API: frames, the exception table, and the internals of asyncio.

Most of these functions recognize something, so after a change in Python they would find nothing instead of raising.
`probe` therefore tests their effects when a member starts. Give a function a probe there if correct workflows need it.
"""

from __future__ import annotations

import asyncio
import dis
import sys
from collections.abc import Collection
from types import CodeType, FrameType, FunctionType
from typing import Any, Final, cast

Future = asyncio.Future[object]

running_loop: Final = asyncio._get_running_loop
set_running_loop: Final = asyncio._set_running_loop


# --- frames and bytecode ------------------------------------------------------------------------------------


def caller() -> FrameType:
    """The frame from which the calling function was called."""
    return sys._getframe(2)


def task_frames() -> list[FrameType]:
    """The frames of the running task or callback, innermost first."""
    frames: list[FrameType] = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None and frame.f_code is not asyncio.Handle._run.__code__:
        frames.append(frame)
        frame = frame.f_back
    return frames


def exception_handlers(code: CodeType) -> dict[int, int]:
    """The exception table: from the offset of an instruction to the offset of its handler."""
    table = vars(dis.Bytecode(code))["exception_entries"]
    return {offset: row.target for row in table for offset in range(row.start, row.end, 2)}


# --- loops and tasks ----------------------------------------------------------------------------------------


def run_callback(handle: asyncio.Handle) -> None:
    handle._run()


def awaited_by(task: asyncio.Task[Any]) -> Future | None:
    return cast("Future | None", cast("Any", task)._fut_waiter)


# --- gather -------------------------------------------------------------------------------------------------


def gather_of(callback: object) -> Future | None:
    """The `gather` to which this callback reports the end of a branch. None for any other callback."""
    if not isinstance(callback, FunctionType) or callback.__qualname__ != "gather.<locals>._done_callback":
        return None
    cells = dict(zip(callback.__code__.co_freevars, callback.__closure__ or (), strict=True))
    return cast("Future | None", cells["outer"].cell_contents)


def branches_of(gather: Future | None) -> Collection[Future]:
    """Empty unless the future is a `gather`."""
    return getattr(gather, "_children", ())


def is_cancel_requested(gather: Future) -> bool:
    return bool(cast("Any", gather)._cancel_requested)


def withdraw_cancel_request(gather: Future) -> None:
    cast("Any", gather)._cancel_requested = False


# --- TaskGroup and timeout ----------------------------------------------------------------------------------


def task_group_in(frame: FrameType) -> asyncio.TaskGroup | None:
    """The group whose method runs in `frame`."""
    return frame.f_locals["self"] if frame.f_globals is vars(asyncio.taskgroups) else None


def tasks_of(group: asyncio.TaskGroup) -> Collection[Future]:
    return cast("Collection[Future]", vars(group)["_tasks"])


def timeout_in(frame: FrameType) -> asyncio.Timeout | None:
    """The timeout whose method runs in `frame`."""
    return frame.f_locals["self"] if frame.f_globals is vars(asyncio.timeouts) else None


def timeout_of(callback: object) -> asyncio.Timeout | None:
    """The timeout that this callback expires. None for any other callback."""
    owner = getattr(callback, "__self__", None)
    return owner if isinstance(owner, asyncio.Timeout) else None


# --- as_completed and wait_for ------------------------------------------------------------------------------


def is_called_by_as_completed() -> bool:
    """For a loop's `create_task`, which `as_completed` calls through one or two other functions."""
    frames = (sys._getframe(3), sys._getframe(4))
    return any(one.f_code.co_qualname.startswith(("as_completed", "_AsCompletedIterator")) for one in frames)


def is_old_wait_for(frame: FrameType) -> bool:
    """True in the `asyncio.wait_for` of Python 3.11, which does not use `asyncio.timeout`."""
    is_in_asyncio = frame.f_globals is vars(asyncio.tasks)
    return is_in_asyncio and frame.f_code.co_name in ("wait_for", "_cancel_and_wait") and sys.version_info < (3, 12)


def has_wait_for_expired(frame: FrameType) -> bool:
    return frame.f_code.co_name == "_cancel_and_wait"


def awaited_by_wait_for(frame: FrameType) -> Future:
    return cast("Future", frame.f_locals["fut"])
