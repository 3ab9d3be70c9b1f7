"""Sends a call to a newer member when the member that received it is too old for it.

During a rolling upgrade, a caller may use a method, an argument, a field or a message type that the receiving member
lacks. That member rejects the call before it runs. The call is then placed as if its grain were inactive, and
carries the rejecting members in the `REJECTED_BY_HEADER`. If the grain is still active on one of them, the new member
takes it over (`version_moves`). If no member can decode the call, it waits for one until its deadline. Other calls to
the same grain do not wait for it.

An older member also cannot activate a grain whose state was saved by a newer version. Such calls are rerouted in the
same way, but only while a member is left that has not rejected them.
"""

import asyncio
from collections.abc import Coroutine

from dbgrains.actor.fence import with_header
from dbgrains.core.grains.method import CallMessage
from dbgrains.errors import DbgrainsError, SerializationError, StorageUnavailableError, UnknownMessageTypeError
from dbgrains.model.headers import REJECTED_BY_HEADER
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import is_older
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.actor.process import Headers
lazy from dbgrains.core.messaging.call import ClusterCall
lazy from dbgrains.core.messaging.dispatcher import Dispatcher
lazy from dbgrains.extensions.versioning.contract_check import ContractCheck
lazy from dbgrains.model.topology import Member


def rejected_by(headers: Headers | None) -> list[str]:
    return [] if headers is None else headers.get(REJECTED_BY_HEADER, "").split()


class Rerouting:
    """Provides `Dispatcher.on_rejected`."""

    def __init__(self, dispatcher: Dispatcher, contracts: ContractCheck) -> None:
        self._dispatcher = dispatcher
        self._contracts = contracts

    def on_rejected(
        self, call: ClusterCall, error: DbgrainsError, members: tuple[str, ...]
    ) -> Coroutine[object, None, Member] | None:
        """Reroute a call whose receiver runs an older version of the application, for example without its method.

        `members` has the ID of the rejecting member for each attempt so far, oldest first. Returns a coroutine that
        finds the member to try next, or None if no other member would do better.
        """
        match error:
            case UnknownMessageTypeError(by_receiver=True) | SerializationError(by_receiver=True):
                may_help = self._is_version_mismatch(call, error, members[-1])
            case StorageUnavailableError(is_newer_state=True):
                may_help = any(host.id not in members for host in self._dispatcher.members.topology.hosting(call.kind))
            case _:
                return None
        if not may_help:
            return None
        older = ", ".join(sorted(set(members)))
        call.last_error = type(error)(f"{error}\nNo newer member could take the call. Too old for it: {older}")
        call.call_headers = with_header(call.call_headers, REJECTED_BY_HEADER, " ".join(dict.fromkeys(members)))
        return self._wait_for_member(call, members)

    def _is_version_mismatch(self, call: ClusterCall, error: DbgrainsError, member_id: str) -> bool:
        """False if the call itself is invalid, so that a member of any version would reject it."""
        message = call.message
        if isinstance(error, UnknownMessageTypeError):
            return True
        if not isinstance(message, CallMessage):
            return False
        return not self._contracts.agrees(member_id, message.method) and message.method.reads(message)

    async def _wait_for_member(self, call: ClusterCall, members: tuple[str, ...]) -> Member:
        """Wait for a member whose version of the application may support a call that other members have rejected.

        `members` has one ID for each rejection so far, oldest first. A repeated ID means that rerouting has led back to
        the same member, so this backs off first. The dispatcher cancels the wait at the call's deadline.
        """
        dispatcher = self._dispatcher
        times = members.count(members[-1])
        if times > 1:  # the grain is still there: its turn is long, or no newer member can take it over
            config, random = dispatcher.config, dispatcher.system.random.random()
            delay_s = backoff_s(
                times - 2, first_s=config.retry_min_s, max_s=config.retry_max_s, jitter=0.5, random=random
            )
            changed = dispatcher.members.on_next_change()
            try:
                await asyncio.wait((changed,), timeout=delay_s)
            finally:
                changed.cancel()
        while True:
            changed = dispatcher.members.on_next_change()  # before the lookup, so that no change is missed
            try:
                if (member := await self._locate(call, members)) is not None:
                    return member
                await changed
            finally:
                changed.cancel()

    async def _locate(self, call: ClusterCall, members: tuple[str, ...]) -> Member | None:
        """Choose a member as if the grain were inactive. None if all members are too old for the call.

        Members that started after the last rejecting one are preferred, because only they may take the grain from it.
        Among those, one with the same old code comes last: if it is the newest, it would ignore a new field.
        """
        too_old = frozenset(members)
        if isinstance(call.message, CallMessage):
            too_old |= self._contracts.members_without(call.message.method)
        hosts = self._dispatcher.members.topology.hosting(call.kind)
        not_newer = {host.id for host in hosts if not is_older(members[-1], host.id)}
        alike = self._contracts.members_like(members, call.kind)
        for avoid in dict.fromkeys((too_old | not_newer | alike, too_old | not_newer, too_old)):
            member = await self._dispatcher.lookup.locate(ClusterIdentity(call.kind, call.identity), avoid)
            if member is not None and member.id not in avoid:
                return member
        return None
