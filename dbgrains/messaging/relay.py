"""Relay: requests to members that the caller cannot reach directly.

    @relay/<member id>/<target>    the relay sends the request to `target` at that member, and the answer back

Two members that cannot reach each other can mostly reach a third one. Every member is a relay for other members and for
clients. A relay that has failed to connect to the member fails a request at once, so that the caller can try
another relay. A relayed request is never relayed again, so requests cannot go in circles. A relay needs no type of what
it passes on, so members that host other kinds can be one.

`open_relay` starts the relaying side. `MemberRequests` is the side that asks: it sends questions of lookups and
providers directly, or through a relay.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

from dbgrains.actor.process import Headers, Process, Sender
from dbgrains.errors import ConnectionLostError, NotHereError, RequestError, RequestTimeoutError, UnreachableError
from dbgrains.model.topology import Member
from dbgrains.remote.link import LinkReply

if TYPE_CHECKING:
    from dbgrains.actor.process_registry import Finder, ProcessRegistry
    from dbgrains.remote.handshake import Hello, Lane
    from dbgrains.remote.remote import Remote

NAMESPACE: Final = "@relay"

RELAYED_FOR: Final = "dbgrains-relayed-for"
"""Header with the id of the asking member, from its handshake with the relay; empty for a client."""

DIRECT_AGAIN_S: Final = 2.0
"""Time after which a member behind a relay is tried directly again."""

PROBE_SHARE: Final = 0.25
"""Share of the timeout that such a direct attempt may take."""

Send: TypeAlias = Callable[[Member, Member | None, str, object, float], Awaitable[Any]]
"""Sends a question to a member through a relay, or directly (None), and returns the answer. The other arguments are
those of `MemberRequests.ask`."""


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
    """Receiver that sends requests on to one target at one member."""

    __slots__ = ("_find_member", "_member_id", "_remote", "_target")

    takes_encoded = True
    """The class of a message may be unknown here, or of another version."""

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
            sender.fail(NotHereError(f"{me} relays to members only, and {self._member_id!r:.80} is none"))
        elif not self._may_reach(member, peer.lane):
            sender.fail(UnreachableError(f"{me} has no connection to {member.id} either; nothing was sent"))
        else:
            passed_on = {**(headers or {}), RELAYED_FOR: "" if peer.is_client else peer.member_id}
            self._remote.post_request(
                member.address, member.id, self._target, message, sender, deadline, passed_on, lane=peer.lane
            )

    def _may_reach(self, member: Member, lane: Lane) -> bool:
        """Calls of grains wait for a connection that is being opened: later ones would overtake those it refused."""
        if self._remote.is_connected(member.address, member.id, lane):
            return True
        return (
            self._target.partition("/")[0] in ("@place", "@enter")
            and self._remote.endpoint(member.address, member.id) is not None
        )

    def right_for(self, message: object) -> None:
        """None: `cluster/access` decides by the target."""

    def post_system(self, message: object) -> None:
        """Ignore the message: a relay cannot be stopped or watched."""


def relay_name(member_id: str, target: str) -> str:
    """Return the name under which a relay takes requests to `target` at that member."""
    return f"{NAMESPACE}/{member_id}/{target}"


def asker_of(peer: Hello, headers: Headers | None) -> str | None:
    """Return the id of the asking member: the peer, or the member for which it relays.

    None for a client; a client cannot relay.
    """
    if peer.is_client:
        return None
    relayed_for = None if headers is None else headers.get(RELAYED_FOR)
    return peer.member_id if relayed_for is None else relayed_for or None


class MemberRequests:
    """Questions of this member to others, sent directly or through a relay.

    The first attempt is direct. A relay is used if there is no connection, or no answer in time. A member that was
    reached only through a relay is asked that way from then on, with a direct attempt from time to time.

    If an answer gets lost, the question is sent again. So the receiver must tolerate the same question twice.
    """

    def __init__(self, my_id: str, send: Send, now: Callable[[], float], draw: random.Random) -> None:
        self._my_id = my_id
        self._send = send
        self._now = now
        self._random = draw
        self._relayed: dict[str, _RelayedMember] = {}

    async def ask(self, member: Member, name: str, message: object, timeout_s: float, members: Iterable[Member]) -> Any:
        """Return the answer of `member` under `name`. `members` may relay.

        If no way leads there, raises the error of the direct attempt: that of a relay proves nothing about `member`.
        """
        ends = self._now() + timeout_s
        relays = [one for one in members if one.id not in (self._my_id, member.id)]
        ways = self._ways(member.id, relays)
        direct_error: RequestError | None = None
        while True:
            relay = ways.pop(0)
            limit_s = ends - self._now()
            if relay is None and ways and member.id in self._relayed:
                limit_s *= PROBE_SHARE
            try:
                answer = await self._send(member, relay, name, message, limit_s)
            except RequestError as error:
                if not _is_way_closed(error, relay):
                    self._arrived(member.id, relay)
                    raise
                self._missed(member.id, relay, relays)
                if relay is None:
                    direct_error = error
                if not ways or self._now() >= ends:
                    raise direct_error or RequestTimeoutError(str(error)) from None
            else:
                self._arrived(member.id, relay)
                return answer

    def _ways(self, member_id: str, relays: Sequence[Member]) -> list[Member | None]:
        """Return the ways to try, the more promising one first: directly (None), and through one relay."""
        relayed = self._relayed.get(member_id)
        if not relays:
            return [None]
        if relayed is None:
            return [None, self._choose(relays, "")]
        relay = self._choose(relays, relayed.relay)
        if self._now() < relayed.direct_at:
            return [relay, None]
        relayed.direct_at = self._now() + DIRECT_AGAIN_S  # only one question tries the direct way
        return [None, relay]

    def _choose(self, relays: Sequence[Member], last: str) -> Member:
        """Choose the relay that worked last, or any member that is believed to be reachable directly."""
        for relay in relays:
            if relay.id == last:
                return relay
        return self._random.choice([relay for relay in relays if relay.id not in self._relayed] or relays)

    def _arrived(self, member_id: str, relay: Member | None) -> None:
        if relay is None:
            self._relayed.pop(member_id, None)
        elif (relayed := self._relayed.get(member_id)) is not None:
            relayed.relay = relay.id

    def _missed(self, member_id: str, relay: Member | None, relays: Sequence[Member]) -> None:
        relayed = self._relayed.get(member_id)
        if relayed is None:
            present = {one.id for one in relays}
            self._relayed = {id: kept for id, kept in self._relayed.items() if id in present}
            self._relayed[member_id] = _RelayedMember(self._now() + DIRECT_AGAIN_S)
        elif relay is not None and relayed.relay == relay.id:
            relayed.relay = ""

    def __repr__(self) -> str:
        return f"MemberRequests({self._my_id}, relayed={sorted(self._relayed)})"


@dataclass(slots=True)
class _RelayedMember:
    """Member that did not answer directly."""

    direct_at: float
    """Time of the next direct attempt."""

    relay: str = ""
    """Id of the relay that worked last; empty if none did yet."""


def _is_way_closed(error: RequestError, relay: Member | None) -> bool:
    """True if the error only means that this way does not lead to the member.

    Members of older releases do not relay, and answer NotHereError.
    """
    return isinstance(error, UnreachableError | ConnectionLostError | RequestTimeoutError) or (
        relay is not None and isinstance(error, NotHereError)
    )
