"""EditSender: has members make the writes of `migrate` and `state put`."""

import asyncio
from collections.abc import Mapping, Sequence
from itertools import count
from typing import Final

from dbgrains.actor.pid import PID
from dbgrains.cli.observer import Observer
from dbgrains.cli.options import who_asks
from dbgrains.errors import ClusterStateError, DbgrainsError, Outcome
from dbgrains.migration.rewrite import RewriteState
from dbgrains.migration.service import (
    EDIT_TIMEOUT_S,
    MIGRATION_SERVICE,
    EditResult,
    EditStates,
    StatesEdited,
)
from dbgrains.repair.put import PutState
lazy from dbgrains.model.topology import Member

WRITES_MAX: Final = 100
"""Grains that are written concurrently. A call waits for at most this many."""

RETRY_FOR_S: Final = 90.0
"""Longer than it takes to replace a crashed member, or to end a quarantine."""

RETRY_S: Final = 0.5


async def ask[T](observer: Observer, member: Member, request: object, reply: type[T], *, extra_s: float = 0.0) -> T:
    """Send a request to a member's migration service. `extra_s` is added to the command's timeout."""
    service = PID(member.address, MIGRATION_SERVICE, member.id)
    found = await observer.cluster.system.root.request_async(service, request, observer.timeout_s + extra_s)
    assert isinstance(found, reply)
    return found


class EditSender:
    """Sends edits through the hosts of their kinds in turn, and retries those that an outage has failed."""

    def __init__(self, observer: Observer) -> None:
        self._observer = observer
        self._turns = count()

    async def send(self, edits: Sequence[RewriteState | PutState]) -> list[EditResult]:
        """Returns their results in order. Raises ClusterStateError if an outage lasts."""
        for kind in {edit.kind for edit in edits}:
            self._observer.check_hosted(kind)
        now = self._observer.cluster.system.now
        give_up_at, pending = now() + RETRY_FOR_S, dict(enumerate(edits))
        results: dict[int, EditResult] = {}
        while True:
            results |= await self._attempt(pending)
            pending = {position: edit for position, edit in pending.items() if results[position].is_transient}
            if not pending:
                return [results[position] for position in range(len(edits))]
            if now() > give_up_at:
                raise ClusterStateError(f"{results[min(pending)].error}. Repeat the command when that is fixed")
            await asyncio.sleep(RETRY_S)

    async def _attempt(self, edits: Mapping[int, RewriteState | PutState]) -> dict[int, EditResult]:
        """Send each edit once. The results have the same keys."""
        results: dict[int, EditResult] = {}
        for kind in {edit.kind for edit in edits.values()}:
            of_kind = {position: edit for position, edit in edits.items() if edit.kind == kind}
            results.update(zip(of_kind, await self._send_to_host(kind, list(of_kind.values())), strict=True))
        return results

    async def _send_to_host(self, kind: str, edits: list[RewriteState | PutState]) -> list[EditResult]:
        hosts = [member for member in self._observer.members if kind in member.kinds]
        if not hosts:
            return [EditResult(error=f"no member hosts kind {kind!r}", is_transient=True)] * len(edits)
        host, request = hosts[next(self._turns) % len(hosts)], EditStates(edits, who_asks())
        try:
            return (await ask(self._observer, host, request, StatesEdited, extra_s=EDIT_TIMEOUT_S)).results
        except DbgrainsError as error:
            if not is_transient(error):
                raise
            return [EditResult(error=str(error), is_transient=True)] * len(edits)


def is_transient(error: DbgrainsError) -> bool:
    """The requests of a migration can be repeated, so one with an unknown outcome counts too."""
    return error.retryable or error.outcome is Outcome.MAY_HAVE_RUN
