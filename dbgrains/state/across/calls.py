"""CallingTransaction: the calls of a transaction across grains. Start with `_call`.

The coordinator makes them all, also those of its participants. So it knows every hold, and every call that is running.
"""

import asyncio
from collections.abc import Awaitable
from contextlib import suppress
from contextvars import Context
from functools import cached_property
from typing import Any, Final, cast

from dbgrains.actor.sending import response_of
from dbgrains.concurrency.tasks import new_task
from dbgrains.core.activation.turns.turn import CURRENT_TURN
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import (
    CallCycleError,
    ConfigError,
    DbgrainsError,
    GrainError,
    StateError,
    TransactionAbortedError,
    UnknownMessageTypeError,
)
from dbgrains.interfaces.several_writes import FencedWrite
from dbgrains.model.identity import ClusterIdentity
from dbgrains.remote.serializer import EncodedMessage
from dbgrains.state.across.joint import Joining, JointTransaction, joinable
from dbgrains.state.across.messages import Forward, Joined, Returned
from dbgrains.state.across.references import Name, shown
from dbgrains.state.commit.transaction import Phase
lazy from dbgrains.actor.process import Headers, ReplyTo
lazy from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
lazy from dbgrains.core.activation.typed_cell import TypedCell
lazy from dbgrains.core.messaging.client import MessagingClient
lazy from dbgrains.state.across.holds import Holds

GRAINS_MAX: Final = 64

type Call = CallMessage | Forward


class CallingTransaction(JointTransaction):
    """The base of `AcrossTransaction`, which sets `_holds`."""

    _holds: Holds
    _interruption: asyncio.Timeout | None = None
    """Cancels the wait for the holds, and the method. None once the commit has begun."""
    _has_connection = False

    def _begin_calls(self, names: list[Name]) -> None:
        self._held_grains = self._joining = Joining(names)
        self._parts: dict[Name, FencedWrite | None] = {}
        """The other grains that have been called, and what they have handed over."""
        self._call_counts: dict[Name, int] = {}
        self._early_parts: dict[Name, tuple[FencedWrite, int]] = {}
        """The parts that have come with a reply, and the number of calls that each includes."""
        self._shared: set[Name] = set()
        self._first_calls: dict[Name, asyncio.Event] = {}
        """The running calls with which a grain joins, or stops being shared. Its other calls wait for them."""
        self._calls: list[tuple[Name | None, Name]] = []
        """The caller and receiver of each call that has not returned."""
        self._forwarding: set[asyncio.Task[None]] = set()

    async def _call_held(self, name: Name, message: object, timeout_s: float | None, headers: Headers | None) -> Any:
        if self._outer is not None:
            return await super()._call_held(name, message, timeout_s, headers)
        cell, own = self._session.context, self._holds.own
        caller = None if name == own and CURRENT_TURN.get() is self._turn else own
        return await self._call(caller, name, joinable(cell, name, message, headers), timeout_s, headers)

    def _forward(self, call: Forward, asker: ReplyTo, headers: Headers | None) -> None:
        async def run() -> None:
            message = call if isinstance(call.inner, EncodedMessage) else call.inner
            try:
                reply = await self._call(call.caller, call.name, message, None, headers)
            except DbgrainsError as error:
                asker.fail(error)
            else:
                asker.reply(Returned(reply))

        task = new_task(run(), context=Context(), loop=self._session.context.system.loop)
        self._forwarding.add(task)
        task.add_done_callback(self._forwarding.discard)

    async def _call(
        self, caller: Name | None, name: Name, call: Call, timeout_s: float | None, headers: Headers | None
    ) -> Any:
        """A call counts as a nested transaction: the commit fails if it has failed, or has not returned.

        `caller` is None if the method calls its own grain.
        """
        self._check_call(caller, name)
        self._nested += 1
        self._calls.append((caller, name))
        try:
            if name == self._holds.own:
                return await self._call_own(cast("CallMessage", call), headers)
            self._call_counts[name] = self._call_counts.get(name, 0) + 1
            if not isinstance(reply := await self._call_other(name, call, timeout_s, headers), Returned):
                return reply
            if reply.part is not None:
                self._early_parts[name] = reply.part, reply.calls
            return reply.inner
        except BaseException as error:
            self._nested_error = self._nested_error or error
            raise
        finally:
            self._nested -= 1
            self._calls.remove((caller, name))

    def _check_call(self, caller: Name | None, name: Name) -> None:
        if self._phase is not Phase.OPEN:  # as a plain call, it would be applied even if the commit fails
            raise StateError(f"{shown(name)} was not called, because the transaction has ended. Await the call")
        if caller is not None and (name == self._holds.own or self._waits_for(name, caller)):
            raise CallCycleError(
                f"{shown(name)} was not called: it waits for {shown(caller)} in the same "
                "transaction. Pass what it needs as an argument, or return it",
                chain=(shown(caller), shown(name)),
            )

    def _waits_for(self, name: Name, other: Name) -> bool:
        waiting = {name}
        while others := {receiver for caller, receiver in self._calls if caller in waiting} - waiting:
            waiting |= others
        return other in waiting

    @cached_property
    def _own_calls(self) -> asyncio.Lock:
        return asyncio.Lock()

    async def _call_own(self, message: CallMessage, headers: Headers | None) -> object:
        """Like any participant, the coordinator's grain runs one call at a time."""
        cell = cast("TypedCell", self._session.context)
        async with self._own_calls:
            result = await cast("WaitingGrainActor", cell.actor).run_nested(cell, message, None, headers)
        if self._interruption is not None and self._interruption.expired():
            raise asyncio.CancelledError  # the nested turn has taken it for its own error
        if isinstance(result, DbgrainsError):
            raise result
        return result

    async def _call_other(self, name: Name, call: Call, timeout_s: float | None, headers: Headers | None) -> Any:
        holds, reads = self._holds, _is_readonly(call)
        while name in self._first_calls:
            await self._first_calls[name].wait()
        if holds.defeat is not None:
            raise holds.defeat.again()
        if self._phase is not Phase.OPEN or (name in self._parts and name not in holds.pids):
            raise holds.aborted(f"it does not hold {shown(name)}")
        if name in self._joining.names and (reads or name not in self._shared):
            self._parts.setdefault(name, None)
            return await self._response(name, response_of(holds.ask(name, call, timeout_s, headers)))

        self._check_may_join(name)
        self._joining.names.add(name)
        self._parts[name], self._first_calls[name] = None, asyncio.Event()
        try:
            return await self._first_call(name, call, timeout_s, headers)
        finally:
            self._first_calls.pop(name).set()

    def _check_may_join(self, name: Name) -> None:
        if self._has_connection:
            raise ConfigError(
                f"{shown(name)} was not called: after `connection()`, a transaction across grains cannot "
                "wait for another grain, because it could deadlock with a row or a connection. Make this call first, "
                "or pass that grain as an argument"
            )
        if name not in self._joining.names and len(self._joining.names) >= GRAINS_MAX:
            raise self._too_many_grains()

    def _too_many_grains(self) -> GrainError:
        return GrainError(
            f"A transaction across grains may have at most {GRAINS_MAX} grains, with its own. Nothing was written. "
            "Change the others in jobs, or in the steps of a workflow",
            code="too_many_grains",
        )

    async def _first_call(self, name: Name, call: Call, timeout_s: float | None, headers: Headers | None) -> Any:
        """Two readers that both go on to change a grain deadlock. So a method that has done that stops sharing."""
        holds, use = self._holds, (self._holds.owner.method, name[0])
        upgraded = self._session.context.hosted.read_then_changed
        is_shared = _is_readonly(call) and use not in upgraded
        if not is_shared:
            holds.attempts.found.add(name)
        if name in self._shared:
            self._shared.remove(name)
            upgraded.add(use)
            return await self._response(name, holds.upgrade(name, call, timeout_s, headers))
        joined = await self._response(name, holds.join(name, call, timeout_s, headers, is_shared=is_shared))
        if not isinstance(joined, Joined):  # a member of 0.11 has only held the grain
            return await self._response(name, response_of(holds.ask(name, call, timeout_s, headers)))
        if joined.is_shared:
            self._shared.add(name)
            self._parts[name] = joined.read and FencedWrite(ClusterIdentity(*name), *joined.read, None)
        return joined

    async def _response(self, name: Name, reply: Awaitable[Any]) -> Any:
        try:
            return await reply
        except UnknownMessageTypeError as error:
            if name not in self._holds.pids:  # the dispatcher has already looked for a newer member
                raise
            raise await self._move_to_newer(name, error) from None
        except DbgrainsError as error:
            if isinstance(self._nested_error, TransactionAbortedError):  # a participant may be passing that one on
                raise self._nested_error.again() from None
            raise self._holds.error_for(name, error) from error.__cause__

    async def _move_to_newer(self, name: Name, error: UnknownMessageTypeError) -> DbgrainsError:
        """During a deployment, the participant's member may lack the method. Move the grain for the next attempt."""
        cluster: MessagingClient = self._session.context.system.cluster
        with suppress(DbgrainsError):
            member_id = self._holds.let_go(name).member_id
            await cluster._move_to_newer(name[1], name[0], (member_id,), max(self._holds.left_s, 0.001))
            return self._holds.aborted(f"{shown(name)} has moved to a member with newer code")
        return error

    def _incomplete_nested_error(self) -> StateError:
        if isinstance(self._nested_error, TransactionAbortedError):
            return self._nested_error.again()
        if self._nested_error is None:
            return self._rolled_back("one of its calls or nested transactions has not returned. Await it")
        return self._rolled_back(
            "one of its calls or nested transactions failed, and the method continued. An error in any grain rolls "
            "back all of them. Let the error propagate, or ask first, with a method that returns its answer"
        )


def _is_readonly(call: Call) -> bool:
    return call.is_readonly if isinstance(call, Forward) else call.method.mode is TurnMode.SHARED
