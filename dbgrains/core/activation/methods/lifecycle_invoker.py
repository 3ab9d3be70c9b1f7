"""The life cycle of a grain that can suspend: its factory, its hooks, and requests to delete or edit its data."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from typing import ClassVar

from dbgrains.actor.messages import Restarting, Started, Stopped, Stopping
from dbgrains.actor.process import Headers, ReplyTo
from dbgrains.core.activation.methods.failures import (
    grain_error,
)
from dbgrains.core.activation.methods.invoker import GrainActor
from dbgrains.core.activation.methods.resources import Resources
from dbgrains.core.activation.methods.saved_changes import checking_saves, release_values
from dbgrains.core.activation.turns.turn import HOOK_TURN
from dbgrains.core.grains.context import DataRequest, EditState, ForgetGrain, GrainBase, GrainForgotten
from dbgrains.errors import (
    Outcome,
    RequestCancelledError,
)
from dbgrains.util.can_wait import Handling
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.method_handler import MethodHandler
lazy from dbgrains.core.grains.factory import MakeLater
lazy from dbgrains.core.grains.kind import GrainKind


class LifecycleActor(GrainActor):
    """The base class of `WaitingGrainActor`, which adds the calls of methods."""

    __slots__ = ("_async_factory", "_resources", "is_loading")
    __dbgrains_handling__: ClassVar = Handling.MAY_WAIT

    def __init__(self, kind: GrainKind, made: GrainBase | MakeLater, handlers: Mapping[type, MethodHandler]) -> None:
        super().__init__(kind, None if callable(made) else made, handlers)
        self._async_factory: MakeLater | None = made if callable(made) else None
        self._resources: Resources | None = None
        self.is_loading = False

    @property
    def stops_without_work(self) -> bool:
        return self._resources is None and super().stops_without_work

    def _receive_lifecycle(self, context: GrainCell, message: Started | Stopping | Stopped | Restarting) -> object:
        """Returns an awaitable for the work, or None if it is done."""
        if isinstance(message, Started):
            return self._start_traced(context, lambda: self._start(context))
        HOOK_TURN.set(context.record_mailbox_turn())
        if isinstance(message, Stopping):
            hook = self._hook(message)
            return None if hook is None else self._stop(context, hook)
        return self._dispose(message)

    async def _start(self, context: GrainCell) -> None:
        """Construct the grain if its factory can wait, load its state, and run `on_started`."""
        # If the grain is only activated in order to delete or edit its data, skip all of that.
        pending = context.transition  # has the requests that wait for this activation; None in a restart
        data_request = None if pending is None else pending.take_data_request(context.system.clock.now())
        if data_request is not None:
            await self._serve_instead_of_starting(context, *data_request)
            return

        if self._async_factory is not None:
            self._resources = Resources(context)  # `_dispose` closes them, even if the start fails
            created = await self._async_factory(self._resources)
            created.context = context
            for participant in created.__dbgrains_participants__:
                participant.created(created)
            self._grain = created
        grain = self._grain
        assert grain is not None

        self.is_loading = True  # extends the activation timeout while callers wait: a slow database is not a hung grain
        for participant in grain.__dbgrains_participants__:  # such as its declared state
            await participant.load(grain)
        self.is_loading = False  # not needed after a failed load, which stops the activation
        if type(grain).on_started is GrainBase.on_started:
            await grain.on_started()
        else:
            # Tasks that the hook starts inherit this variable, through which they share its ORM connections.
            HOOK_TURN.set(context.record_mailbox_turn())
            with context.hosted.checks.around(grain, "on_started"):
                await checking_saves(context, grain.on_started())
        release_values(context._mailbox_turn)

    async def _serve_instead_of_starting(
        self, context: GrainCell, message: DataRequest, sender: ReplyTo, headers: Headers | None
    ) -> None:
        """Delete or edit the stored data. This also works for a grain whose activation always fails."""
        # The grain's class declares which stored data there is.
        if self._grain is None:  # its async factory has not run
            cls = self._kind.class_with_states
        else:
            cls = type(self._grain)
            self._grain.__dbgrains_is_forgotten__ = True  # `on_started` does not run, so `on_stopping` must not
        action = "forget" if isinstance(message, ForgetGrain) else "edit"
        try:
            if isinstance(message, ForgetGrain):
                cluster = context._activator.requests_of(context)
                await cluster._forget_inactive(cls, headers, if_unused=message.if_unused)
                reply: object = GrainForgotten()
            else:
                assert isinstance(message, EditState)
                self._grain = None  # so that `on_stopped` does not run either
                reply = await message.apply(context, cls or GrainBase, None)
        except asyncio.CancelledError:
            sender.fail(
                RequestCancelledError(f"{action} of {context.describe()} was cancelled", outcome=Outcome.MAY_HAVE_RUN)
            )
            raise
        except Exception as error:  # noqa: BLE001 - the sender gets the error
            sender.fail(grain_error(context, action, error, has_caller=True))
        else:
            sender.reply(reply)
        finally:
            context.deactivate()  # this grain has not loaded its state, so other requests need a new activation

    async def _stop(self, context: GrainCell, on_stopping: Callable[[], Awaitable[None]]) -> None:
        """Run `on_stopping`. Pending saves are stored before it, in case it hangs, and after it, even if it fails."""
        if self.has_stopping_hook:
            await self._save_pending(is_last_chance=False)
        try:
            with context.hosted.checks.around(self._grain, "on_stopping"):
                await checking_saves(context, on_stopping())
        except Exception, asyncio.CancelledError:
            await self._save_pending(is_last_chance=True)
            raise
        await self._save_pending(is_last_chance=True)

    async def _save_pending(self, *, is_last_chance: bool) -> None:
        if (grain := self._grain) is not None:
            for participant in grain.__dbgrains_participants__:
                if participant.has_pending_saves(grain):
                    await participant.save_pending(grain, is_last_chance=is_last_chance)

    async def _dispose(self, message: Stopped | Restarting) -> None:
        """Run `on_stopped`, and then close the resources that the grain's factory has opened."""
        if isinstance(message, Restarting):  # a restart has no Stopping turn
            await self._save_pending(is_last_chance=False)
        self.notify_deactivated()
        hook = self._hook(message)
        try:
            if hook is not None:
                await hook()
        finally:
            resources, self._resources = self._resources, None
            if resources is not None:
                await resources.aclose()
            if isinstance(message, Stopped):
                self.dispose_participants()

    async def _delete_data(self, context: GrainCell, message: ForgetGrain) -> GrainForgotten | None:
        """Delete the stored data of an active grain. Returns the confirmation, or None after sending an error.

        With `if_unused`, the grain is not deleted, because an active grain is in use. Its participants, such as its
        declared state, only delete the data that they no longer need.
        """
        assert self._grain is not None
        try:
            if message.if_unused:
                for participant in self._grain.__dbgrains_participants__:
                    await participant.clean_up(self._grain, context.headers)
            else:
                await self._grain.__dbgrains_forget__()
        except BaseException as error:  # noqa: BLE001 - the sender gets the error
            self._fail_message(context, error)
            return None
        return GrainForgotten()

    async def _edit_state(self, context: GrainCell, message: EditState) -> object:
        try:
            return await message.apply(context, type(self._grain), self._grain)
        except BaseException as error:  # noqa: BLE001 - the sender gets the error
            self._fail_message(context, error)
            return None
