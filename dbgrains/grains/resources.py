"""Resources: the context managers that an activation enters at its start, and leaves at its end.

Each asynchronous one has a task of its own. A task group or a cancel scope in it belongs to the task that has entered
it, and cancels that task. In a turn this would be a worker, which by then runs the turns of other actors.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from contextvars import copy_context
from typing import Any

from dbgrains.actor.task_set import ends_task


class Resources(AsyncExitStack):
    """`on_lost` is called when a resource has ended by itself, with its error if it has one."""

    def __init__(self, on_lost: Callable[[BaseException | None], None]) -> None:
        super().__init__()
        self._on_lost = on_lost

    async def enter_in_own_task(self, manager: AbstractAsyncContextManager[Any]) -> Any:
        return await self.enter_async_context(_InOwnTask(manager, self._on_lost))


class _InOwnTask:
    """Enters and leaves a context manager in a new task."""

    __slots__ = ("_entered", "_leaves", "_manager", "_on_lost", "_task")

    _task: asyncio.Task[BaseException | None]

    def __init__(
        self, manager: AbstractAsyncContextManager[Any], on_lost: Callable[[BaseException | None], None]
    ) -> None:
        loop = asyncio.get_running_loop()
        self._manager = manager
        self._on_lost = on_lost
        self._entered: asyncio.Future[Any] = loop.create_future()
        self._leaves: asyncio.Future[BaseException | None] = loop.create_future()
        """Its result is the error with which the block ends."""

    async def _hold(self) -> BaseException | None:
        """Returns its error: a task that raises SystemExit would end the program."""
        try:
            async with self._manager as value:
                self._entered.set_result(value)
                if (given := await asyncio.shield(self._leaves)) is not None:
                    raise given
        except BaseException as error:
            if ends_task(error):
                raise
            return error
        return None

    async def __aenter__(self) -> Any:
        context = copy_context()
        self._task = asyncio.create_task(self._hold(), name="dbgrains resource", context=context)
        try:
            await asyncio.wait((self._entered, self._task), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError:
            self._task.cancel()
            await self._task
            raise
        if self._task.done() and (error := self._task.result()) is not None:
            raise error
        self._task.add_done_callback(self._ended)
        for variable, value in context.items():  # the rest of the start sees what the manager has set
            variable.set(value)
        return self._entered.result()

    def _ended(self, task: asyncio.Task[BaseException | None]) -> None:
        if not self._leaves.done() and not task.cancelled():  # `asyncio.run` cancels all tasks at its end
            self._on_lost(task.exception() or task.result())

    async def __aexit__(self, _: object, error: BaseException | None, __: object) -> bool:
        """Returns True if the manager has suppressed `error`."""
        if self._task.done():
            return False
        self._leaves.set_result(error)
        if (raised := await self._task) is not None:
            raise raised
        return True
