"""Outbox: calls that are stored, and then made until they have succeeded.

    await self.outbox.call(order.ship, "express")                                  # in a grain: `GrainOutbox`
    await cluster.outbox.call_later(timedelta(hours=6), order.ship, "express")     # elsewhere: `Outbox`

A stored call is a reminder that names another grain in its plan (`rules.StoredCall`): the same queues make it, with the
same attempts. A call of a grain lies with the reminders of that grain, so that it can be written in one step with its
states. One from elsewhere lies with its receiver.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, Final, ParamSpec, TypeVar

from dbgrains.actor.propagation import headers_for_later
from dbgrains.config import described
from dbgrains.errors import ConfigError
from dbgrains.grains.atomic_step import step_of
from dbgrains.grains.client import GrainClient, GrainReference, attribute_of, own_reference, recorded_call
from dbgrains.grains.codec import TypedArguments
from dbgrains.grains.context import GrainBase
from dbgrains.grains.effects import Operation
from dbgrains.grains.method import CallMessage
from dbgrains.grains.state_store import ReminderWrite
from dbgrains.grains.turns import responsible_turns
from dbgrains.reminders.calls import CallId, calling_outbox, names_of_parameters
from dbgrains.reminders.rules import Plan, Progress, StoredCall
from dbgrains.reminders.times import checked_delay, checked_moment
from dbgrains.sansio.identity import key_form

if TYPE_CHECKING:
    from dbgrains.grains.context import GrainContext
    from dbgrains.reminders.extension import Reminders

P = ParamSpec("P")
R = TypeVar("R")

ARGUMENTS_BYTES_MAX: Final = 256 * 1024
"""Largest size of a call's arguments. Hundreds of calls are read from a queue at once."""


class Outbox:
    """Stores calls for code that is no grain: `cluster.outbox`. Await each method: the call is stored then.

    A call has its arguments as they are now, also when a task awaits it later.
    """

    __slots__ = ("_reminders",)

    def __init__(self, reminders: Reminders) -> None:
        self._reminders = reminders

    def call(
        self, method: Callable[P, Awaitable[Any]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Have `method` of a grain called with these arguments, until it has succeeded.

        ConfigError or SerializationError when it could never be called.
        """
        return self._store(self._stored_call(method, args, kwargs), None, 0)

    def call_later(
        self, delay: timedelta, method: Callable[P, Awaitable[Any]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Have `method` called after `delay`, until it has succeeded."""
        return self._store(self._stored_call(method, args, kwargs), None, checked_delay(delay, "outbox", "delay"))

    def call_at(
        self, moment: datetime, method: Callable[P, Awaitable[Any]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, None]:
        """Have `method` called at `moment`, which has a time zone, until it has succeeded."""
        return self._store(self._stored_call(method, args, kwargs), checked_moment("moment", moment, None, "outbox"), 0)

    async def _store(self, call: StoredCall, due_us: int | None, delay_us: int) -> None:
        await self._reminders.store_call(call, due_us, delay_us)

    def _stored_call(self, method: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> StoredCall:
        """`method` with its arguments. Raises an error when they don't fit."""
        reference = getattr(method, "__self__", None)
        if not isinstance(reference, GrainReference):
            raise ConfigError(
                f"outbox: got {described(method)}; expected a method of a grain, without parentheses, as in "
                "call(cluster.grain(Order, '4711').ship, 'express'). With a SyncCluster, use cluster.cluster.grain"
            )
        if isinstance(reference, GrainClient) and reference._has_key:
            raise ConfigError(
                f"outbox: {reference!r} has an idempotency_key, but each stored call is a new one; expected a "
                "reference without it. Pass the key as an argument, and let the method save that it has seen it"
            )
        identity = reference.cluster_identity
        return stored_call(key_form(identity.kind, identity.identity), recorded_call(method, args, kwargs), method)


class GrainOutbox(Outbox):
    """Stores the calls of one grain: `self.outbox`. In a transaction they commit with it.

    Raises FencedError while the activation may not act.
    """

    __slots__ = ("_context",)

    def __init__(self, reminders: Reminders, context: GrainContext) -> None:
        super().__init__(reminders)
        self._context: Any = context

    @property
    def call_id(self) -> str:
        """Number of the call by which an outbox has begun the running method: the same in each attempt.

        For services that take an idempotency key. ConfigError in other calls.
        """
        return self._calling("call_id").number

    async def step(self, name: str, function: Callable[P, Awaitable[R]], /, *args: P.args, **kwargs: P.kwargs) -> R:
        """Return `await function(*args, **kwargs)`, and keep the result until this call has succeeded.

        In a repeated attempt the kept result is returned, and `function` doesn't run. `name` is another one for each
        step of a call. The annotation of `function` says the type of its result.
        """
        self._context.check_gate()
        call = self._calling(f"step({name!r:.80})")
        grain = self._context.actor.grain
        text = f"outbox of {self._context.cluster_identity}: no result of step {name!r:.80} could be kept"
        if step_of(self._context) is not None:
            raise ConfigError(
                f"{text} inside a transaction or an atomic step, which commits later. Remove the decorator, and put "
                "`async with transaction(self):` after the step"
            )
        if grain.__dbgrains_states__ is None:
            raise ConfigError(f"{text}: {type(grain).__qualname__} declares no state, beside which results are kept")
        result: R = await grain.__dbgrains_states__.calls_of(grain).run_step(call, name, function, args, kwargs)
        return result

    def _calling(self, what: str) -> CallId:
        call = calling_outbox(self._context)
        if call is None:
            raise ConfigError(
                f"outbox of {self._context.cluster_identity}: {what} is for methods that an outbox has called; begin "
                "this one by `await self.outbox.call(self.method)`"
            )
        return call

    async def _store(self, call: StoredCall, due_us: int | None, delay_us: int) -> None:
        context, reminders = self._context, self._reminders
        context.check_gate()
        grain = key_form(context.kind, context.identity)
        step = step_of(context)
        if step is None:
            with Operation(responsible_turns(context)):
                await reminders.store_call(call, due_us, delay_us, holder=grain)
            return
        if not step.keeps(reminders.store):
            raise ConfigError(
                f"outbox of {context.cluster_identity}: its calls are kept in {reminders.store!r}, and the states of "
                "this atomic step elsewhere. Keep both in one place, with PostgresStateStore by "
                "Reminders(states.reminder_store()); or call after the block"
            )
        await reminders.check_room(grain)
        plan = plan_of(call).as_text()
        asked = plan, delay_us if due_us is None else due_us
        due_us = reminders.store.now_us + delay_us if due_us is None else due_us
        write = ReminderWrite(due_us, due_us, plan, progress_of(reminders).as_text(), asked=asked)
        step.change_reminder(reminders.new_number(), write, lambda: reminders.was_set(grain))

    def _stored_call(self, method: Any, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> StoredCall:
        grain = getattr(method, "__self__", None)
        if not isinstance(grain, GrainBase) or isinstance(grain, GrainReference):
            return super()._stored_call(method, args, kwargs)
        context: Any = self._context
        name = attribute_of(type(grain), method, context.hosted.kind.contract)
        if grain.context is not self._context:
            raise ConfigError(f"outbox: got {described(method)}; expected a method of this grain, or of a reference")
        known = context.hosted.kind.contract.methods
        if (found := known.get(name)) is None:
            raise ConfigError(
                f"outbox: {name!r} can't be called; expected a method that other members can call, too: "
                f"{', '.join(known) or 'there is none'}"
            )
        if isinstance(found.arguments, TypedArguments):
            message = recorded_call(getattr(own_reference(grain), name), args, kwargs)
        elif (count := len(args) + len(kwargs)) != found.arguments.required_count:
            raise TypeError(f"outbox: {found.full_name} takes {found.arguments.required_count} arguments; got {count}")
        else:
            message = found.call((*args, *kwargs.values()))
        return stored_call(key_form(context.kind, context.identity), message, method)


def stored_call(grain: str, message: CallMessage | None, method: object) -> StoredCall:
    """The call of a method of `grain`, for the database. `message` is None for a stream."""
    if message is None or message.method.is_stream or message.method.oneway:
        raise ConfigError(
            f"outbox: {described(method)} is a stream or @oneway, so nobody would know whether it has succeeded; "
            "expected a method that returns when it is done"
        )
    found = message.method
    payload = found.payload_of(message)
    found.arguments.check(payload)
    if len(payload) > ARGUMENTS_BYTES_MAX:
        raise ConfigError(
            f"outbox: the arguments of {found.full_name} have {len(payload):,} bytes; expected at most "
            f"{ARGUMENTS_BYTES_MAX:,}. Save what is large in a state, and pass its name"
        )
    return StoredCall(grain, found.attribute, payload, names_of_parameters(found))


def plan_of(call: StoredCall) -> Plan:
    """The plan by which a call is stored."""
    return Plan(f"{call.grain}.{call.method}", call=call)


def progress_of(reminders: Reminders) -> Progress:
    """The progress of a new call, with the context of the running code."""
    propagation = reminders.cluster.system.propagation
    return Progress(headers={} if propagation is None else headers_for_later(propagation.carried()))
