"""Ends the tasks of a run that leaves memory, so that the garbage collector never resumes them.

The collector throws GeneratorExit into a suspended coroutine, in any thread and outside the workflow's loop. Each
`await` fails there without suspending, so a `while True` with a bare `except` would freeze the process.
"""

import asyncio
import inspect
import sys
from threading import Lock
from types import AsyncGeneratorType, CoroutineType
from typing import Final
lazy import ctypes

from dbgrains.workflows.replay.cpython import await_chain
lazy from dbgrains.workflows.replay.loop import WorkflowLoop

CANCELLATIONS_MAX: Final = 10
"""A task that has caught this many cancellations is discarded."""

_HOOK_LOCK: Final = Lock()


def unwind(loop: WorkflowLoop) -> None:
    """Cancel all tasks, and discard those that do not end. Call it outside of any task."""
    for _ in range(CANCELLATIONS_MAX):
        for task in loop.tasks:
            task.cancel()
        if not loop.tasks or not loop.run(loop.now_us):  # another round would not end a busy loop
            break
    if loop.tasks:
        loop.spawn(_discard_tasks(loop))
        loop.run(loop.now_us)


async def _discard_tasks(loop: WorkflowLoop) -> None:
    """Abandon the tasks that keep catching their cancellation, such as a `while True` with a bare `except`.

    This does now what the garbage collector would do later: throw GeneratorExit into each coroutine. Here an `await` in
    its handler still finds the workflow's loop, and suspends. That loop is stopped, so the coroutine never resumes.
    """
    loop.is_stopped = True
    for task, context in list(loop.tasks.items()):
        if task is not asyncio.current_task():
            context.run(_finalize, task.get_coro())
    for generator, context in list(loop.generators):
        if isinstance(generator, AsyncGeneratorType):
            context.run(_finalize, generator.ag_await)  # `await_chain` does not descend into generators
    for task in loop.tasks:  # including those that the handlers have just created
        if _has_not_started(work := task.get_coro()):
            _finalize(work)
    loop.tasks.clear()


def _finalize(awaitable: object) -> None:
    """Throw GeneratorExit into a coroutine and those that it awaits, so that the garbage collector will not do it
    again.

    Python runs an object's finalizer only once (PEP 442). `close()` does not count as that, so this calls the finalizer
    through the C API.
    """
    with _HOOK_LOCK:
        # A coroutine that awaits again is expected here, so silence "coroutine ignored GeneratorExit". The hook is
        # global: without the lock, two threads could restore it in the wrong order.
        hook, sys.unraisablehook = sys.unraisablehook, lambda _: None
        try:
            for coroutine in await_chain(awaitable):
                if _has_not_started(coroutine):
                    coroutine.close()  # or it would warn that it was never awaited
                ctypes.pythonapi.PyObject_CallFinalizer(ctypes.py_object(coroutine))
        finally:
            sys.unraisablehook = hook


def _has_not_started(work: object) -> bool:
    return isinstance(work, CoroutineType) and inspect.getcoroutinestate(work) == inspect.CORO_CREATED
