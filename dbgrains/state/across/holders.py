"""Hold asks for a grain, and Holders is the turn of its mailbox in which transactions have it. Start with `serve`."""

import asyncio
from contextvars import Context, copy_context
from typing import Any, cast

from dbgrains.actor.cells.queries import has_queued_work
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Headers, ReplyTo, Sender
from dbgrains.actor.propagation import queued
from dbgrains.concurrency.tasks import new_task
from dbgrains.core.activation.methods.failures import grain_error
from dbgrains.core.activation.turns.across import HOLDERS, holders_in
from dbgrains.core.activation.turns.turn import CURRENT_TURN, Turn
from dbgrains.core.grains.context import HoldGrain
from dbgrains.core.grains.method import CallMessage
from dbgrains.core.grains.reentrancy import TurnMode
from dbgrains.errors import DbgrainsError
from dbgrains.state.across.deadlocks import Probe, follow
from dbgrains.state.across.messages import Forward, Owner, Wait
from dbgrains.state.across.participant import HoldProcess
from dbgrains.state.session import session_of
lazy from dbgrains.actor.mailbox import Queued
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.methods.waiting_invoker import WaitingGrainActor
lazy from dbgrains.core.activation.typed_cell import TypedCell


class Hold(HoldGrain, frozen=True, omit_defaults=True):
    """The reply is the PID of a `HoldProcess`. A member of 0.11 sends and reads only `is_own`."""

    is_own: bool = False
    """True for the coordinator's grain. Its method has the transaction, so its hold only keeps other calls waiting."""
    coordinator: PID | None = None
    owner: Owner | None = None
    wait: Wait | None = None
    """Set if the transaction holds other grains, and so could deadlock here."""
    inner: Any = None
    """The call with which the grain joins. The reply is then `Joined`."""
    inner_headers: dict[str, str] | None = None
    is_shared: bool = False
    only_if_idle: bool = False
    """If True, a busy grain replies False at once."""
    may_prepare_early: bool = False
    """True if the reply to a call may carry the write. Many remote grains save more by sharing one `Prepare`."""

    def arrive(self, cell: TypedCell, sender: Sender, headers: Headers | None) -> bool:
        if self.only_if_idle and not cell.is_idle and isinstance(sender, ReplyTo):
            sender.reply(False)
            return True
        call = self.inner.inner if isinstance(self.inner, Forward) else self.inner
        if isinstance(call, CallMessage) and cell.rejects_new_field(call, sender, self.inner_headers):
            return True
        holders = holders_of(cell) if self.is_shared else None
        if holders is not None and holders.admits_readers and isinstance(sender, ReplyTo):
            holders.add_reader(self, sender)
            return True
        if self.wait is not None and not cell.is_idle:
            follow(cell, Probe((self.wait,)))
            if self.inner_headers is not None:  # lets a trace show how long the call has waited
                self.inner_headers.update(queued(self.inner_headers))
        return False

    async def serve(self, actor: WaitingGrainActor, cell: TypedCell, asker: ReplyTo) -> None:
        await Holders(actor, cell).serve(self, asker)


class Holders:
    """The holds of one turn of the mailbox: an exclusive one, or any number that only read."""

    def __init__(self, actor: WaitingGrainActor, cell: TypedCell) -> None:
        self.actor, self.cell, self.session = actor, cell, session_of(actor.grain)
        self.holds: list[HoldProcess] = []
        self._sharing: _Sharing | None = None

    @property
    def owners(self) -> list[tuple[str, str, str]]:
        return [(owner.kind, owner.identity, owner.method) for hold in self.holds if (owner := hold.owner)]

    @property
    def delays_others(self) -> bool:
        """A `@reentrant` method does not wait for the mailbox, but its write waits for the lock."""
        lock = None if self.session is None else self.session.lock
        return has_queued_work(self.cell) or (lock is not None and bool(lock.waiters))

    @property
    def admits_readers(self) -> bool:
        """Not while anything else waits, so that readers cannot starve it."""
        is_wanted = self.delays_others or any(hold.upgrades for hold in self.holds)
        return self._sharing is not None and not is_wanted and not self.cell.is_fenced()

    @property
    def _must_store_defaults(self) -> bool:
        """A reader stores a generated default, such as a UUID, so it cannot share the grain."""
        session = self.session
        return session is not None and any(value.has_generated_default for value in session.values)

    @property
    def awaited_turns(self) -> list[Turn]:
        """The `@reentrant` method whose open transaction keeps the holds from the write lock, if there is one."""
        turn = None if self.session is None or self.session.lock is None else self.session.lock.holder
        return [turn] if turn is not None and turn.mode is TurnMode.FREE else []

    def blocking(self, waiter: PID | None, origin: PID) -> list[PID]:
        """The coordinators for which `waiter` waits here. It is None for an ordinary method. `origin` has asked."""
        own = None if waiter is None else next((hold for hold in self.holds if hold.coordinator == waiter), None)
        if own is not None and not own.upgrades:
            return []
        others = [hold for hold in self.holds if hold is not own]
        # Two readers that want to write are a deadlock already, so one of them is enough.
        if own is not None and (rivals := [hold for hold in others if hold.upgrades]):
            others = [min(rivals, key=lambda hold: (hold.coordinator != origin, hold.born))]
        return [hold.coordinator for hold in others if hold.coordinator is not None]

    async def serve(self, request: Hold, asker: ReplyTo) -> None:
        """Keep the mailbox until the last hold has ended."""
        turn = CURRENT_TURN.get()
        assert turn is not None
        turn.extensions = {HOLDERS: self}
        try:
            if request.is_shared and not self._must_store_defaults:
                await self._serve_readers(request, asker)
            else:
                self.holds.append(HoldProcess(self, request, asker))
            if self.holds:
                await self.holds[0].serve()
        finally:
            for hold in list(self.holds):
                hold.close()

    async def _serve_readers(self, request: Hold, asker: ReplyTo) -> None:
        """Return when none is left, or only one that wants to write.

        The write lock keeps out `@reentrant` writers. That last reader inherits it, so its reads stay true.
        """
        session = self.session
        try:
            if session is not None:
                await session.begin_transaction()
        except DbgrainsError as error:
            asker.fail(grain_error(self.cell, "transaction", error, has_caller=True))
            return
        sharing = self._sharing = _Sharing(copy_context())
        is_inherited = False
        try:
            self.add_reader(request, asker)
            for waiting, sender, _, _ in () if self.cell.box is None else self.cell.box.drop(_is_reader):
                self.add_reader(cast("Hold", waiting), cast("ReplyTo", sender))
            while sharing.readers or len(self.holds) > 1:
                sharing.changed.clear()
                await sharing.changed.wait()
            is_inherited = bool(self.holds)
        finally:
            self._sharing = None
            for reader in sharing.readers:
                reader.cancel()
            if session is not None and not is_inherited:
                session.end_transaction()

    def add_reader(self, request: Hold, asker: ReplyTo) -> None:
        assert self._sharing is not None
        asker.begins()
        hold = HoldProcess(self, request, cast("ReplyTo", self.cell._fenced_sender(asker)))
        self.holds.append(hold)
        reader = new_task(hold.read(), context=self._sharing.context.copy(), loop=self.cell.system.loop)
        self._sharing.readers[reader] = None
        reader.add_done_callback(self._sharing.remove)

    def remove(self, hold: HoldProcess) -> None:
        self.holds.remove(hold)
        if self._sharing is not None:
            self._sharing.changed.set()


def holders_of(cell: GrainCell) -> Holders | None:
    return cast("Holders | None", holders_in(cell))


class _Sharing:
    """The tasks of the shared holds. They start in the `context` of the mailbox's turn."""

    def __init__(self, context: Context) -> None:
        self.context, self.changed = context, asyncio.Event()
        self.readers: dict[asyncio.Task[None], None] = {}

    def remove(self, reader: asyncio.Task[None]) -> None:
        del self.readers[reader]
        self.changed.set()


def _is_reader(item: Queued) -> bool:
    return isinstance(item[0], Hold) and item[0].is_shared and isinstance(item[1], ReplyTo)
