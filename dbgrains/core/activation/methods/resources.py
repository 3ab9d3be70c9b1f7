"""The context managers that an activation enters when it starts, and exits when it stops.

Each async context manager gets its own task. A task group or cancel scope inside it cancels the task that entered it.
If that were a turn's worker task, the cancellation would hit the turns of other actors later.

`asyncio.run` cancels all tasks when it finishes, and the member may shut down only after that. This cancellation must
not close a resource before `on_stopping`. So the task exits without closing it, and the grain's last turn closes it.
"""

import asyncio
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from contextvars import copy_context
from types import TracebackType

from dbgrains.concurrency.tasks import ends_task, new_task
from dbgrains.core.activation.turns.turn import CURRENT_TURN
lazy from dbgrains.core.activation.activation import GrainCell


class Resources(AsyncExitStack):
    """The resources of one activation."""

    def __init__(self, cell: GrainCell) -> None:
        super().__init__()
        self._cell = cell

    async def enter_in_own_task(self, manager: AbstractAsyncContextManager[object]) -> object:
        return await self.enter_async_context(_InOwnTask(manager, self._cell))


class _InOwnTask:
    """Enters and exits a context manager in a task of its own, `_task`, which holds it open in between. A task group
    inside the manager then cancels only that task if it fails. But when `asyncio.run` cancels *all* tasks, the grain
    may still need the resource. So `_task` then ends without exiting the manager, and passes it on in `_left_open`.
    """

    def __init__(self, manager: AbstractAsyncContextManager[object], cell: GrainCell) -> None:
        loop = asyncio.get_running_loop()
        self._manager = manager
        self._cell = cell
        self._entered: asyncio.Future[object] = loop.create_future()
        self._exit_requested: asyncio.Future[BaseException | None] = loop.create_future()
        """Completes when the block should exit, with the error to raise in it."""
        self._left_open: AsyncExitStack | None = None
        """The entered manager, after its task was cancelled with all others. A turn must then exit it."""
        self._has_exited_early = False
        """True if the manager exits on its own, for example because its task group failed."""
        cell.current_turn()  # sets `CURRENT_TURN`, so that the task inherits it
        self._context = copy_context()
        self._task = new_task(self._hold(), name="dbgrains resource", context=self._context, loop=loop)
        self._canary = new_task(asyncio.wait((self._task,)), name="dbgrains resource sentinel", loop=loop)
        """A task that only waits. No other code has a reference to it, so it is cancelled only when all tasks are."""

    @property
    def _are_all_tasks_cancelled(self) -> bool:
        return self._canary.cancelling() > 0

    async def _hold(self) -> BaseException | None:
        """The body of `_task`: enter the manager, keep it open until its exit is requested, and exit it.

        Its error is returned instead of raised, because a task that raises SystemExit would stop the event loop.
        """
        try:
            async with AsyncExitStack() as stack:
                self._entered.set_result(await stack.enter_async_context(self._manager))
                try:
                    block_error = await asyncio.shield(self._exit_requested)
                except asyncio.CancelledError:
                    if not self._are_all_tasks_cancelled:
                        # The manager has cancelled this task, as a task group does when a child fails. Let it exit.
                        self._deactivate_grain()
                        raise
                    # All tasks were cancelled. Leave the manager open, because `on_stopping` may still need it.
                    self._left_open = stack.pop_all()
                    block_error = None
                if block_error is not None:
                    raise block_error  # into the manager's `__aexit__`, as from the body of an `async with`
        except BaseException as error:
            if ends_task(error):  # such as this task's own cancellation
                raise
            return error
        return None

    async def __aenter__(self) -> object:
        """Wait until `_task` has entered the manager, and return the manager's value or raise its error."""
        try:
            await asyncio.wait((self._entered, self._task), return_when=asyncio.FIRST_COMPLETED)
        except asyncio.CancelledError as cancelled:
            await self._cancel_entering(cancelled)
            raise
        error = self._task.result() if self._task.done() else None
        if error is not None:
            raise error
        # The manager may have set context variables in its task. Copy them, as if it had been entered in this task.
        for variable, value in self._context.items():
            variable.set(value)
        return self._entered.result()

    async def _cancel_entering(self, cancelled: asyncio.CancelledError) -> None:
        """Pass a cancellation on to `_task`, and wait until the manager is closed: `__aexit__` will not be called."""
        self._exit_requested.set_result(cancelled)  # in case the manager suppresses the cancellation
        if not self._are_all_tasks_cancelled:  # a second cancellation would interrupt the manager's cleanup
            self._task.cancel()
        await self._task
        if self._left_open is not None:
            await self._left_open.__aexit__(type(cancelled), cancelled, cancelled.__traceback__)

    def _deactivate_grain(self) -> None:
        """Deactivate the grain before it runs more calls without its resource. The next activation reopens it."""
        if not self._exit_requested.done():
            self._has_exited_early = True
            self._task.add_done_callback(self._warn)
            self._cell.deactivate()

    def _warn(self, task: asyncio.Task[BaseException | None]) -> None:
        cell = self._cell
        error = None
        if not task.cancelled():
            error = task.exception() or task.result()  # `_hold` returns most errors instead of raising them
        about = {"identity": cell.identity}
        cell.system.summary.warning(
            "a resource of a grain has ended", about, error, kind=cell.kind,
            help="a context manager of its factory exited early, so the grain is deactivated; the next call reopens it",
        )  # fmt: skip

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool | None:
        """Exit the manager, wherever it is still open. Returns True if it has suppressed `error`.

        - Normally it is open in `_task`, which exits it with `error`, and returns the exception that comes out, if any.
        - If all tasks were cancelled, it is in `_left_open`, and is exited here.
        - If it has exited early, as a task group does when a child fails, it never sees `error`.
        """
        is_open_in_task = not self._task.done()
        if is_open_in_task:
            # The manager's cleanup may call other grains. It does so as part of the turn that now waits for it.
            self._context.run(CURRENT_TURN.set, self._cell.current_turn())
            self._exit_requested.set_result(error)
            raised = await self._task
            if raised is not None and not self._has_exited_early:  # `_warn` logs the error of an early exit
                raise raised
        if self._left_open is not None:  # all tasks were cancelled, so exit it in this one
            return await self._left_open.__aexit__(kind, error, traceback)
        # No exception has come out of the manager. So if it has seen `error`, it has suppressed it.
        return is_open_in_task and not self._has_exited_early
