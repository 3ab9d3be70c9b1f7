"""Relays requests to a member that the sender cannot reach directly.

    @relay/<member id>/<target>    the relay forwards the request to `target` on that member, and the response back

Two members that cannot reach each other can usually reach a third. Every member relays for other members and for
clients, without decoding the messages. A relay that cannot connect fails the request immediately, so that the sender
can try another. A request is relayed at most once, so it cannot loop.

`open_relay` starts the relaying side. `MemberRequests` is the sending side for lookups and providers; grain calls
choose their relay in `target_search`.
"""

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from dbgrains.actor.process import Headers, Process, Sender
from dbgrains.errors import ConnectionLostError, NotHereError, RequestError, RequestTimeoutError, UnreachableError
from dbgrains.model.headers import RELAYED_FOR_HEADER
from dbgrains.model.topology import Member
from dbgrains.remote.link import LinkReply
lazy from dbgrains.actor.process_registry import Finder, ProcessRegistry
lazy from dbgrains.remote.handshake import Hello, Lane
lazy from dbgrains.remote.remote import Remote

NAMESPACE: Final = "@relay"


RETRY_DIRECT_S: Final = 2.0
"""Interval between direct attempts to reach a relayed member."""

DIRECT_TIMEOUT_FRACTION: Final = 0.25
"""The fraction of the timeout that such a direct attempt may use."""

type Send = Callable[[Member, Member | None, str, object, float], Awaitable[object]]
"""Sends one attempt through a relay, or directly (None). The other arguments are those of `MemberRequests.ask`."""


def open_relay(registry: ProcessRegistry, find_member: Callable[[str], Member | None], remote: Remote) -> None:
    def find(rest: str) -> Finder | None:
        member_id, _, target = rest.partition("/")
        if not target.startswith("@") or target.startswith(NAMESPACE):
            return None  # only names that members serve, and never another relay
        relay = _Relay(find_member, remote, member_id, target)
        return lambda: relay

    registry.add_namespace(NAMESPACE, find)


def close_relay(registry: ProcessRegistry) -> None:
    registry.remove_namespace(NAMESPACE)


class _Relay(Process):
    """Forwards requests to one target on one member."""

    __slots__ = ("_find_member", "_member_id", "_remote", "_target")

    takes_encoded = True
    """The message's class may be missing here, or of another version."""

    def __init__(
        self, find_member: Callable[[str], Member | None], remote: Remote, member_id: str, target: str
    ) -> None:
        self._find_member = find_member
        self._remote = remote
        self._member_id = member_id
        self._target = target

    def post_user(
        self,
        message: object,
        sender: Sender = None,
        headers: Headers | None = None,
        deadline: float | None = None,
    ) -> None:
        if not isinstance(sender, LinkReply) or sender.link is None:
            return  # only requests are relayed: the failure of any other message would go unnoticed
        peer = sender.link.peer
        me = self._remote.hello.member_id
        member = self._find_member(self._member_id)
        if member is None:
            sender.fail(NotHereError(f"{me} relays to members only, and {self._member_id!r:.80} is not a member"))
        elif not self._may_reach(member, peer.lane):
            sender.fail(UnreachableError(f"{me} has no connection to {member.id} either; nothing was sent"))
        else:
            forwarded = {**(headers or {}), RELAYED_FOR_HEADER: "" if peer.is_client else peer.member_id}
            self._remote.post_request(
                member.address, member.id, self._target, message, sender, deadline, forwarded, lane=peer.lane
            )

    def _may_reach(self, member: Member, lane: Lane) -> bool:
        """Grain calls wait for a connection that is being opened. If they were rejected, later calls would overtake
        them.
        """
        if self._remote.is_connected(member.address, member.id, lane):
            return True
        return (
            self._target.partition("/")[0] in ("@place", "@enter")
            and self._remote.endpoint(member.address, member.id) is not None
        )

    def right_for(self, message: object) -> None:
        """`cluster.client_guard` decides by the final target."""

    def post_system(self, message: object) -> None:
        """A relay cannot be stopped or watched."""


def relay_name(member_id: str, target: str) -> str:
    return f"{NAMESPACE}/{member_id}/{target}"


def asker_of(peer: Hello, headers: Headers | None) -> str | None:
    """The ID of the member that sent a request, directly or through `peer` as a relay. None for a client."""
    if peer.is_client:
        return None
    relayed_for = None if headers is None else headers.get(RELAYED_FOR_HEADER)
    if relayed_for is None:
        return peer.member_id
    return relayed_for or None  # empty if it was relayed for a client


class MemberRequests:
    """Requests from this member to others, sent directly or through a relay.

    A request is sent directly first, and through a relay if that fails or times out. A member that was reachable only
    through a relay keeps getting its requests that way, with an occasional direct attempt.

    A request whose response is lost may be resent, so receivers must tolerate duplicates.
    """

    def __init__(self, my_id: str, send: Send, now: Callable[[], float], rng: random.Random) -> None:
        self._my_id = my_id
        self._send = send
        self._now = now
        self._random = rng
        self._relayed: dict[str, _RelayedMember] = {}

    async def ask(
        self, member: Member, name: str, message: object, timeout_s: float, members: Iterable[Member]
    ) -> object:
        """Send a request to the service `name` on `member`, and return the response. `members` are the possible relays.

        If all paths fail, raises the direct attempt's error, because a relay's error proves nothing about `member`.
        """
        deadline = self._now() + timeout_s
        relays = [candidate for candidate in members if candidate.id not in (self._my_id, member.id)]
        paths = self._paths(member.id, relays)
        direct_error: RequestError | None = None
        while True:
            relay = paths.pop(0)
            limit_s = deadline - self._now()
            if relay is None and paths and member.id in self._relayed:
                limit_s *= DIRECT_TIMEOUT_FRACTION
            try:
                response = await self._send(member, relay, name, message, limit_s)
            except RequestError as error:
                if not _is_path_failure(error, relay):
                    self._record_success(member.id, relay)
                    raise
                self._record_failure(member.id, relay, relays)
                if relay is None:
                    direct_error = error
                if not paths or self._now() >= deadline:
                    raise direct_error or RequestTimeoutError(str(error)) from None
            else:
                self._record_success(member.id, relay)
                return response

    def _paths(self, member_id: str, relays: Sequence[Member]) -> list[Member | None]:
        """The two paths to try, the more promising first: direct (None), and through one relay."""
        relayed = self._relayed.get(member_id)
        if not relays:
            return [None]
        if relayed is None:
            return [None, self._choose(relays, "")]
        relay = self._choose(relays, relayed.relay)
        if self._now() < relayed.direct_at:
            return [relay, None]
        relayed.direct_at = self._now() + RETRY_DIRECT_S  # only one request tries the direct path
        return [None, relay]

    def _choose(self, relays: Sequence[Member], last: str) -> Member:
        """The relay that worked last, or else a random member that seems directly reachable."""
        for relay in relays:
            if relay.id == last:
                return relay
        return self._random.choice([relay for relay in relays if relay.id not in self._relayed] or relays)

    def _record_success(self, member_id: str, relay: Member | None) -> None:
        if relay is None:
            self._relayed.pop(member_id, None)
        elif (relayed := self._relayed.get(member_id)) is not None:
            relayed.relay = relay.id

    def _record_failure(self, member_id: str, relay: Member | None, relays: Sequence[Member]) -> None:
        relayed = self._relayed.get(member_id)
        if relayed is None:
            # Members that have left are dropped whenever an entry is added, which bounds the table.
            present = {relay.id for relay in relays}
            self._relayed = {id: entry for id, entry in self._relayed.items() if id in present}
            self._relayed[member_id] = _RelayedMember(self._now() + RETRY_DIRECT_S)
        elif relay is not None and relayed.relay == relay.id:
            relayed.relay = ""


@dataclass(slots=True)
class _RelayedMember:
    """A member that did not respond directly."""

    direct_at: float
    """Time of the next direct attempt."""

    relay: str = ""
    """The ID of the relay that worked last, if any."""


def _is_path_failure(error: RequestError, relay: Member | None) -> bool:
    """True if the error is about the path, not from the member. A relay raises NotHereError if it does not know the
    member.
    """
    return isinstance(error, UnreachableError | ConnectionLostError | RequestTimeoutError) or (
        relay is not None and isinstance(error, NotHereError)
    )
