"""What workflows use of CPython's private API: frames, the exception table, and the internals of asyncio.

Most of these functions recognize something, so after a change in Python they would find nothing instead of raising.
`probe` therefore tests their effects when a member starts. Give a function a probe there if correct workflows need it.
"""

import asyncio
import dis
import gc
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import islice
from types import AsyncGeneratorType, CodeType, CoroutineType, FrameType, FunctionType, GeneratorType
from typing import Any, Final, cast

from dbgrains.util.stacks import module_of

Future = asyncio.Future[object]

running_loop: Final = asyncio._get_running_loop
set_running_loop: Final = asyncio._set_running_loop

_LIBRARIES: Final = ("asyncio.", "contextlib", "dbgrains.workflows.")

_END_OF_SLEEP: Final[object] = vars(asyncio.futures)["_set_result_unless_cancelled"]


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


def application_function() -> str | None:
    """The name of the innermost function of the running task that belongs to the application."""
    for frame in task_frames():
        is_named = not frame.f_code.co_name.startswith("<")  # not a lambda or a generator expression
        if is_named and not module_of(frame).startswith(_LIBRARIES):
            return frame.f_code.co_name
    return None


def is_coroutine_of(coroutine: object, function: Callable[..., object]) -> bool:
    return isinstance(coroutine, CoroutineType) and coroutine.cr_code is function.__code__


def is_unfinished(generator: object) -> bool:
    """True for an async generator that has neither ended nor been closed."""
    return isinstance(generator, AsyncGeneratorType) and generator.ag_frame is not None


def exception_handlers(code: CodeType) -> dict[int, int]:
    """The exception table: from the offset of an instruction to the offset of its handler."""
    table = vars(dis.Bytecode(code))["exception_entries"]
    return {offset: row.target for row in table for offset in range(row.start, row.end, 2)}


# --- loops and tasks ----------------------------------------------------------------------------------------


def run_callback(handle: asyncio.Handle) -> None:
    handle._run()


def is_end_of_sleep(callback: object) -> bool:
    """True for the callback of the timer that `asyncio.sleep` sets."""
    return callback is _END_OF_SLEEP


def awaited_by(task: asyncio.Task[object]) -> Future | None:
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


# --- as_completed -------------------------------------------------------------------------------------------


def is_called_by_as_completed() -> bool:
    """For a loop's `create_task`, which `as_completed` calls through one or two other functions."""
    frames = (sys._getframe(3), sys._getframe(4))
    return any(frame.f_code.co_qualname.startswith("_AsCompletedIterator") for frame in frames)


# --- suspended coroutines -----------------------------------------------------------------------------------

_SET_ITERATOR: Final = type(iter(set[object]()))
_ADAPTERS: Final = (enumerate, filter, islice, GeneratorType)
_ADAPTERS_MAX: Final = 4
"""How deeply nested adapters are searched."""


def await_chain(awaitable: object) -> Iterator[CoroutineType[object, None, object]]:
    """A suspended coroutine, the one that it awaits, and so on."""
    while isinstance(awaitable, CoroutineType):
        yield awaitable
        awaitable = awaitable.cr_await


def is_in_unordered_loop(coroutine: object) -> bool:
    """True if this suspended coroutine, or one that it awaits, iterates over a set whose order is not repeatable.

    The iterator of a `for` has no name, but it is among the objects that its coroutine refers to.
    """
    holders: Iterable[object] = await_chain(coroutine)
    for _ in range(_ADAPTERS_MAX):
        held = gc.get_referents(*holders)
        iterators = [item for item in held if type(item) is _SET_ITERATOR]
        if iterators and any(map(_is_unordered, gc.get_referents(*iterators))):
            return True
        if not (holders := [item for item in held if type(item) in _ADAPTERS]):
            break
    return False


def _is_unordered(items: set[object]) -> bool:
    """Numbers and a workflow's tasks have the same hashes in every process. One item stands for all."""
    return len(items) > 1 and not isinstance(next(iter(items)), int | float | asyncio.Task)
