"""UnreadCalls: calls that a member of an older version couldn't read, on their way to a newer member.

During a deployment a caller may know more than the member that gets its call: a new method, one more argument, a new
type of messages. That member refuses the call before anything runs. Then the call goes to another member, chosen as
for a grain that isn't active, and names those that have refused it (`REFUSED_BY`). If its grain is still active on one
of them, the other member takes it over: see `version_moves`. Without a member that can read the call, it waits for one
until its deadline. Other calls of the same grain don't wait for it.

An older member can't start a grain either whose state a newer version has saved. Its calls go to another member in the
same way, but don't wait for one.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final

from dbgrains.actor.fence import with_header
from dbgrains.errors import (
    ActivationFailedError,
    DbgrainsError,
    MessageError,
    Outcome,
    RequestError,
    SerializationError,
    StorageUnavailableError,
    UnknownMessageTypeError,
)
from dbgrains.grains.method import CallMessage
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import by_age, is_older
from dbgrains.util.backoff import backoff_s

if TYPE_CHECKING:
    from dbgrains.actor.process import Headers
    from dbgrains.messaging.call import ClusterCall
    from dbgrains.messaging.dispatcher import Dispatcher
    from dbgrains.model.topology import Member
    from dbgrains.versioning.contract_check import ContractCheck

NEWER_STATE: Final = ("this member knows versions up to", r"invalid opcode '\xc1'")
"""Parts of the errors of members that can't read the state of a grain, because a newer version has saved it.

The second one is of 0.1.0, and of e41f445 for `RedisGrainState`. These know no versions, and find bytes of no value.
"""

REFUSED_BY: Final = "dbgrains-refused-by"
"""Header with the ids of the members that couldn't read the call, separated by spaces."""


def refused_by(headers: Headers | None) -> list[str]:
    """The ids of the members that couldn't read the call with these headers."""
    return [] if headers is None else headers.get(REFUSED_BY, "").split()


class UnreadCalls:
    """Calls of one dispatcher that look for a member that can read them."""

    def __init__(self, dispatcher: Dispatcher, contracts: ContractCheck | None) -> None:
        self._dispatcher = dispatcher
        self._contracts = contracts
        self._searches: dict[ClusterCall, asyncio.Task[None]] = {}

    def take(self, call: ClusterCall, error: DbgrainsError) -> bool:
        """Find another member for a call if the last one couldn't read it, and another one may. Returns whether it
        does."""
        if call.place is None or error.outcome is not Outcome.NOT_STARTED:
            return False
        refused_by = (*call.refused_by, call.place.member_id)
        match error:
            case UnknownMessageTypeError() | SerializationError():
                goes_on = error.by_receiver and self._may_be_read(call, error, call.place.member_id)
            case StorageUnavailableError() | ActivationFailedError() if any(text in str(error) for text in NEWER_STATE):
                hosts = self._dispatcher.members.topology.hosting(call.kind)
                goes_on = any(host.id not in refused_by for host in hosts)
            case _:
                return False
        if goes_on:
            self.send_on(call, refused_by, error)
        return goes_on

    def send_on(self, call: ClusterCall, refused_by: tuple[str, ...], error: MessageError | RequestError) -> None:
        """Find a member for a call that these members can't read; `error` is the latest refusal."""
        dispatcher = self._dispatcher
        if (refusal := dispatcher.parked.refusal(call.kind, call.identity)) is not None:
            call.settle(refusal)
            return
        call.refused_by = refused_by
        older = ", ".join(sorted(set(refused_by)))
        call.last_error = type(error)(f"{error}\nNo newer member could take the call. Too old for it: {older}")
        dispatcher.parked.add(call.message)
        self._searches[call] = dispatcher.searches.spawn(self._send_on(call), f"dbgrains newer member for {call.kind}")

    def drop(self, call: ClusterCall) -> bool:
        """Forget a call whose caller has given up. Returns whether it was waiting here."""
        search = self._searches.pop(call, None)
        if search is None:
            return False
        search.cancel()
        self._dispatcher.parked.remove(call.message)
        return True

    def take_back(self) -> list[ClusterCall]:
        calls = list(self._searches)
        for call in calls:
            self.drop(call)
        return calls

    def _may_be_read(self, call: ClusterCall, error: DbgrainsError, refused_by: str) -> bool:
        """True if a member of another version may read the call."""
        message, is_unknown = call.message, isinstance(error, UnknownMessageTypeError)
        if not isinstance(message, CallMessage):
            return is_unknown
        if self._contracts is not None and self._contracts.agrees(refused_by, message.method):
            return False
        return is_unknown or message.method.reads(message)

    async def _send_on(self, call: ClusterCall) -> None:
        """Send the call to a member that hasn't refused it, as soon as there is one."""
        dispatcher = self._dispatcher
        times = call.refused_by.count(call.refused_by[-1])
        if times > 1:  # its grain is still there: it ends later, or there is no later member to which it could move
            config, random = dispatcher.config, dispatcher.system.random.random()
            pause_s = backoff_s(
                times - 2, first_s=config.retry_min_s, max_s=config.retry_max_s, jitter=0.5, random=random
            )
            await self._change(dispatcher.members.on_next_change(), pause_s)
        while True:
            changed = dispatcher.members.on_next_change()
            if (member := await self._find(call)) is not None:
                changed.cancel()
                break
            await self._change(changed)
        del self._searches[call]
        dispatcher.parked.remove(call.message)
        call.call_headers = with_header(call.call_headers, REFUSED_BY, " ".join(dict.fromkeys(call.refused_by)))
        dispatcher.send_to(call, member)

    @staticmethod
    async def _change(changed: asyncio.Future[None], timeout_s: float | None = None) -> None:
        try:
            await asyncio.wait((changed,), timeout=timeout_s)
        finally:
            changed.cancel()

    async def _find(self, call: ClusterCall) -> Member | None:
        """The member for the grain, as if it were not active; None if no member may read the call.

        Only members that were started after the last one can take the grain from there, so these come first. Members
        of released versions don't, and send the call back there. So each time only the newer half of them is left.
        """
        last, hosts = call.refused_by[-1], self._dispatcher.members.topology.hosting(call.kind)
        too_old = frozenset(call.refused_by)
        if self._contracts is not None and isinstance(call.message, CallMessage):
            too_old |= self._contracts.without(call.message.method)
        later = sorted((host.id for host in hosts if is_older(last, host.id)), key=by_age)
        count = max(1, len(later) >> call.refused_by.count(last) - 1)
        for avoid in (too_old.union(host.id for host in hosts if host.id not in later[-count:]), too_old):
            member = await self._dispatcher.lookup.locate(ClusterIdentity(call.kind, call.identity), avoid)
            if member is not None and member.id not in avoid:
                return member
        return None

    def __repr__(self) -> str:
        return f"UnreadCalls({len(self._searches)})"
