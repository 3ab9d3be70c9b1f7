"""Waits: the grains for which one transaction waits, and its part in finding a deadlock. `deadlocks` has the rest."""

import asyncio
from dataclasses import dataclass
from typing import Any, Final

from dbgrains.actor import sending
from dbgrains.state.across.deadlocks import Probe, from_victim, has_failed, send_probe
from dbgrains.state.across.messages import GiveWay, Loss, Wait
lazy from dbgrains.actor.pid import PID
lazy from dbgrains.actor.system import ActorSystem
lazy from dbgrains.core.activation.turns.across import Attempts
lazy from dbgrains.state.across.messages import Owner
lazy from dbgrains.state.across.references import Name

_LOSSES_MAX: Final = 3
"""A transaction that has given way this often ranks with those that cannot rerun, so that it does not starve."""


@dataclass(slots=True)
class Pending:
    """A request that may be waiting for another transaction."""

    since: float
    ended: asyncio.Future[None]
    is_unanswered: bool = False
    """True if the latest probe has failed: the grain is moving, or its member runs 0.11."""

    def end(self, _: object = None) -> None:
        if not self.ended.done():
            self.ended.set_result(None)


class Waits:
    """`address` receives the probes of other transactions, and `owner` names this one."""

    def __init__(self, system: ActorSystem, address: PID, owner: Owner, attempts: Attempts) -> None:
        self._system, self._address, self._owner, self._attempts = system, address, owner, attempts
        self.pending: dict[Name, Pending] = {}
        self.has_started = False
        """True once the method runs. Until then, giving way costs only time."""
        self._count = 0
        self._passed_on: set[Wait] = set()

    def begin(self, name: Name) -> None:
        """Call this before the request is sent, because its probe may return at once."""
        self.pending[name] = Pending(self._system.now(), self._system.loop.create_future())

    async def until_done(self, name: Name, reply: asyncio.Future[Any]) -> None:
        """Return when the wait for `name` has its `reply`, or after `end_all`. A cancellation spares the reply."""
        if not reply.done():
            pending = self.pending[name]
            reply.add_done_callback(pending.end)
            await pending.ended

    def end_all(self) -> None:
        for pending in self.pending.values():
            pending.end()

    def is_waiting(self, name: Name) -> bool:
        return name in self.pending and not self.pending[name].ended.done()

    def entry(self, name: Name) -> Wait:
        """The wait for `name`, as a probe records it."""
        attempts = self._attempts
        loss = Loss.RUN if self.has_started else Loss.TIME
        if attempts.losses >= _LOSSES_MAX or (self.has_started and not attempts.may_rerun):
            loss = Loss.CALL
        self._count += 1
        return Wait(self._address, self._owner, name, loss, attempts.born, self._count)

    def probe(self, name: Name, earlier: tuple[Wait, ...] = ()) -> None:
        pending = self.pending[name]

        def record(reply: asyncio.Future[bool]) -> None:
            pending.is_unanswered = has_failed(reply)

        if (reply := send_probe(self._system, name, Probe((*earlier, self.entry(name))))) is not None:
            reply.add_done_callback(record)

    def withdraw(self, name: Name) -> None:
        send_probe(self._system, name, Probe((self.entry(name),), withdraws=True))

    def receive(self, probe: Probe) -> None:
        """Pass on the probe of another transaction. If it is this one's, make the victim of that cycle give way."""
        first = probe.waits[0]
        if first.coordinator == self._address:
            if self.is_waiting(first.name):
                cycle = from_victim(probe.waits)
                sending.post(self._system, cycle[0].coordinator, GiveWay(cycle))
        elif self.pending and first not in self._passed_on:  # once, or concurrent upgrades would multiply it
            self._passed_on.add(first)
            for name in list(self.pending):
                if self.is_waiting(name):
                    self.probe(name, probe.waits)
