"""Handshake: the first frame in each direction of a stream, and the decision whether two processes may talk.

Each side sends a `Hello`: its cluster, member id, address, protocol versions and settings. `decide` compares two
hellos. The accepting side decides first; if it refuses, its reason names both values. The connecting side then checks
the answer by the same rules, so a newer member can be stricter on either side. Start with `decide`; `greet` and
`answer` exchange the hellos. A refusal is about one of the two processes (`subject_of`): the other one is right.

A stream belongs to one incarnation of one member. A process that has taken over the address has another member id, and
is another peer.

`BlockList` has the incarnations that this process doesn't talk to. Only this process and its cluster add to it: the
blocked members in a peer's hello are not taken over.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from enum import Enum
from typing import Final, TypeAlias

from dbgrains.errors import ConnectionLostError, HandshakeError
from dbgrains.model.topology import by_age
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.wire.remote_pb2 import Blocked, Frame, Refusal
from dbgrains.wire.remote_pb2 import Hello as WireHello

PROTOCOL_MIN: Final = 1

PROTOCOL_MAX: Final = 1
"""The newest protocol version that this build speaks; PROTOCOL_MIN is the oldest."""

CLIENT_PREFIX: Final = "client:"
"""Prefix of the address of a client: a process without an inbound port, reached over the streams that it opens."""

LEASE_SETTINGS: Final = "; ttl="
"""Begins the lease times in `Hello.settings`, after the settings of the lookup. Members of all releases write it so."""

BLOCKED_MAX: Final = 10_000
"""Entries that a block list keeps. The oldest are dropped first; members that old are long gone."""


class Lane(Enum):
    """Lane: the two streams between a pair of processes. Membership and watches have their own, so they don't queue
    behind data.
    """

    DATA = 0
    SYSTEM = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class Hello:
    """Hello: what a process says about itself in the first frame of each stream."""

    cluster: str = ""
    member_id: str = ""
    address: str = ""
    """`host:port` or `client:<id>`. Empty in the argument of `Remote.start`: the address that gets bound."""

    settings: str = ""
    """Settings that must be equal on both sides, as readable text."""

    blocked: Mapping[str, str] = field(default_factory=dict)
    """Member ids that this process doesn't talk to, with the reason."""

    part: frozenset[str] = frozenset()
    """Ids of this member and of those that it reaches: its part of a split cluster. Empty if that decides nothing."""

    expected_member_id: str = ""
    """The member id that the sender wants to reach; empty accepts any."""

    message_bytes_max: int = 0
    """The largest message that this process accepts; 0: not said."""

    traces: bool = False
    """The requests of this process name their trace if it is recorded. So none begins with one that names none."""

    joining: bool = False
    """This process has not joined yet. So if it accepts a peer, that says nothing about the cluster."""

    expects_members: bool = False
    """This process has joined, and may still have to give way to members that find it. It is sent as `joining`, except
    to a peer that it accepts: that one fits the only cluster that is known."""

    dialled: str = ""
    """The address to which this process has opened the stream. Empty in an answer, and from older releases."""

    number: int = 1
    """Increases with each stream of the sending process. Releases before 0.2.0 send 0."""

    lane: Lane = Lane.DATA
    protocol_min: int = PROTOCOL_MIN
    protocol_max: int = PROTOCOL_MAX

    earlier: frozenset[str] | None = None
    """Ids of the members that this process found when it joined; None while it joins, when all others may have been
    there before. Not sent: a refusal tells what follows from it.
    """

    @property
    def is_client(self) -> bool:
        return self.address.startswith(CLIENT_PREFIX)

    @property
    def is_member(self) -> bool:
        """True if this process has joined, and is no client."""
        return not self.joining and not self.is_client

    def replaces(self, other: Hello) -> bool:
        """True if this stream takes the place of the one of `other`. Both must be of one process, and on one lane."""
        is_same_way = (self.dialled, self.expected_member_id) == (other.dialled, other.expected_member_id)
        return is_same_way and self.number > other.number

    def was(self, member_id: str) -> bool:
        """True if this process was `member_id` before it joined again. Its actors live on under the new member id."""
        return self.blocked.get(member_id) == joined_again(self.member_id)


def joined_again(member_id: str) -> str:
    """The reason that a process gives for blocking its earlier incarnations; `member_id` is the present one.

    This text is part of the protocol, so don't reword it. A hello has no field for earlier incarnations: `Hello.was`
    recognizes them by this reason in `blocked`. Members of 0.1.0 send exactly this text, and must be understood too.
    """
    return f"its process joined again as {member_id}"


class RefusalCode(Enum):
    """The part of the hellos that made a side refuse."""

    OTHER = Refusal.OTHER
    PROTOCOL = Refusal.PROTOCOL
    CLUSTER = Refusal.CLUSTER
    WRONG_INCARNATION = Refusal.WRONG_INCARNATION
    SETTINGS = Refusal.SETTINGS
    BLOCKED = Refusal.BLOCKED
    DUPLICATE = Refusal.DUPLICATE
    LEAVING = Refusal.LEAVING
    MALFORMED = Refusal.MALFORMED

    @property
    def is_misfit(self) -> bool:
        """True if the two processes, as built and configured, can't be in one cluster."""
        return self in (RefusalCode.PROTOCOL, RefusalCode.SETTINGS, RefusalCode.DUPLICATE)


@dataclass(frozen=True, slots=True)
class Accepted:
    """The two processes may talk, in this protocol version."""

    protocol: int


@dataclass(frozen=True, slots=True)
class Refused:
    """The two processes must not talk; the reason names both values."""

    code: RefusalCode
    reason: str


Verdict: TypeAlias = Accepted | Refused


class HandshakeRefusedError(HandshakeError):
    """The handshake was refused, by the peer or by this process."""

    def __init__(self, message: str, code: RefusalCode, peer: Hello | None = None, about: str = "") -> None:
        super().__init__(message)
        self.code = code
        self.peer = peer
        """The hello of the peer; None if none was read."""
        self.about = about
        """The member id of the process that the refusal is about, see `subject_of`."""

    @property
    def is_final(self) -> bool:
        """True if this incarnation will refuse each later attempt too. A block isn't final: it may be about this
        process, which can join again.
        """
        return self.code is RefusalCode.WRONG_INCARNATION


def decide(own: Hello, peer: Hello) -> Verdict:
    """Decide whether a process with the hello `own` may talk to one with the hello `peer`. Both ends use the same
    rules.
    """
    if peer.protocol_min > own.protocol_max or peer.protocol_max < own.protocol_min:
        return Refused(
            RefusalCode.PROTOCOL,
            f"protocol: {_name(own)} speaks {_versions(own)}, {_name(peer)} speaks {_versions(peer)}; "
            "upgrade the older one",
        )
    if peer.expected_member_id and peer.expected_member_id != own.member_id:
        return Refused(
            RefusalCode.WRONG_INCARNATION,
            f"incarnation: {peer.expected_member_id} was meant, {own.member_id} of cluster {own.cluster!r} answers "
            f"at {own.address}",
        )
    if own.expected_member_id and own.expected_member_id != peer.member_id:
        return Refused(
            RefusalCode.WRONG_INCARNATION,
            f"incarnation: {own.expected_member_id} was meant, {peer.member_id} of cluster {peer.cluster!r} answers "
            f"at {peer.address}",
        )
    if peer.cluster != own.cluster:
        return Refused(
            RefusalCode.CLUSTER, f"cluster: {_name(own)} is of {own.cluster!r}, {_name(peer)} is of {peer.cluster!r}"
        )
    if peer.member_id in own.blocked:
        return Refused(
            RefusalCode.BLOCKED, f"{peer.member_id} is blocked by {_name(own)}: {own.blocked[peer.member_id]}"
        )
    if own.member_id in peer.blocked:
        return Refused(
            RefusalCode.BLOCKED, f"{own.member_id} is blocked by {_name(peer)}: {peer.blocked[own.member_id]}"
        )
    if own.address and (own.member_id == peer.member_id) != (own.address == peer.address):
        what = "member id" if own.member_id == peer.member_id else "address"
        return Refused(
            RefusalCode.DUPLICATE,
            f"two processes use one {what}: {own.member_id} at {own.address} and {peer.member_id} at {peer.address}",
        )
    without = _is_client_without_settings(own) or _is_client_without_settings(peer)
    if not without and _shared_settings(peer, own) != _shared_settings(own, peer):
        return Refused(
            RefusalCode.SETTINGS,
            f"settings: {_name(own)} has '{own.settings}', {_name(peer)} has '{peer.settings}'; they must be equal",
        )
    # Checked last: 0.2.0 also sends no number in its probes, and needs the rejections above in response.
    if not peer.number:
        return Refused(
            RefusalCode.PROTOCOL,
            f"release: {_name(peer)} runs a dbgrains older than 0.2.0, which cannot share a cluster with {_name(own)}. "
            "Upgrade all members and clients to 0.2.0 first, or stop them all before you start this release",
        )
    return Accepted(min(own.protocol_max, peer.protocol_max))


def subject_of(code: RefusalCode, own: Hello, peer: Hello, peer_says: str = "") -> str:
    """The member id of the process that a refusal is about. The other process has done nothing wrong.

        one of the two is blocked       the blocked one
        they don't fit together         the one that came later, because the cluster worked without it

    Each process knows which members it found when it joined, so no clock is compared. `peer_says` is the answer of the
    peer; empty if it gave none. If the two contradict each other, they joined at the same time, or apart: then the
    newer id counts, because both know that order.

    Empty if that is unknown: a process of another cluster knows nothing of this one, and members don't list clients.
    """
    ids = own.member_id, peer.member_id
    if code is RefusalCode.BLOCKED:
        return own.member_id if own.member_id in peer.blocked or peer_says == own.member_id else peer.member_id
    if peer.cluster != own.cluster or peer.is_client:
        return ""
    later = own.member_id if own.earlier is None or peer.member_id in own.earlier else peer.member_id
    return max(sorted(ids), key=by_age) if peer_says in ids and peer_says != later else later


def _shared_settings(hello: Hello, other: Hello) -> str:
    """The settings that must be equal. A client has no lease, so only those of the lookup count between it and a
    member.
    """
    if hello.is_client or other.is_client:
        return hello.settings.partition(LEASE_SETTINGS)[0]
    return hello.settings


def _is_client_without_settings(hello: Hello) -> bool:
    """True if this is a client whose lookup names no settings. It places no grains, so its settings need not be
    equal.
    """
    return hello.is_client and not hello.settings


def _name(hello: Hello) -> str:
    return f"{hello.member_id or 'a process without member id'} at {hello.address or 'no address'}"


def _versions(hello: Hello) -> str:
    if hello.protocol_min == hello.protocol_max:
        return f"version {hello.protocol_max}"
    return f"versions {hello.protocol_min} to {hello.protocol_max}"


async def greet(connection: Connection, own: Hello, timeout_s: float) -> Hello:
    """Send our hello on a stream that this process opened, and return the peer's.

    Raises HandshakeRefusedError if one of the two refuses, ConnectionLostError if no answer comes in time.
    """
    stream = AwaitableConnection(connection)
    await stream.send(Frame(hello=_to_wire(own)).SerializeToString())
    frame = await _first_frame(stream, timeout_s)
    peer = _from_wire(frame.hello)
    if frame.HasField("refusal"):
        code = _code(frame.refusal.code)
        about = subject_of(code, own, peer, frame.refusal.about)
        raise HandshakeRefusedError(frame.refusal.reason, code, peer, about)
    verdict = decide(own, peer)
    if isinstance(verdict, Refused):
        raise HandshakeRefusedError(verdict.reason, verdict.code, peer, subject_of(verdict.code, own, peer))
    return peer


async def answer(
    connection: Connection,
    own: Hello,
    timeout_s: float,
    leaving: bool = False,
    refusal: Callable[[Hello], str | None] | None = None,
) -> Hello:
    """Read the peer's hello on a stream that the peer opened, send ours, and return the peer's.

    `refusal` returns the reason why the peer lacks the right to connect, or None. Without that right, nothing that it
    says about this process counts.

    Raises HandshakeRefusedError after the peer was told why, ConnectionLostError if no hello comes in time.
    """
    stream = AwaitableConnection(connection)
    verdict: Verdict
    peer = Hello()
    try:
        peer = _from_wire((await _first_frame(stream, timeout_s)).hello)
        verdict = decide(own, peer)
        if leaving and isinstance(verdict, Accepted):
            verdict = Refused(RefusalCode.LEAVING, f"{_name(own)} is leaving")
        may_fit = isinstance(verdict, Accepted) or verdict.code is RefusalCode.BLOCKED
        if refusal is not None and may_fit and (reason := refusal(peer)) is not None:
            # Not a code of its own: members of 0.1.0 would take that for a passing trouble, and stay.
            verdict = Refused(RefusalCode.SETTINGS, f"access: {reason}")
    except HandshakeRefusedError as error:
        verdict = Refused(error.code, str(error))
    frame = Frame(hello=_to_wire(own, accepts=isinstance(verdict, Accepted)))
    if isinstance(verdict, Accepted):
        await stream.send(frame.SerializeToString())
        return peer
    about = subject_of(verdict.code, own, peer)
    frame.refusal.code = verdict.code.value
    frame.refusal.reason = verdict.reason
    frame.refusal.about = about
    await stream.send(frame.SerializeToString())
    raise HandshakeRefusedError(verdict.reason, verdict.code, peer, about)


async def _first_frame(connection: AwaitableConnection, timeout_s: float) -> Frame:
    try:
        async with asyncio.timeout(timeout_s):
            data = await connection.receive()
    except TimeoutError:
        raise ConnectionLostError(f"{connection.peer} did not say who it is within {timeout_s:g} s") from None
    if data is None:
        raise ConnectionLostError(f"{connection.peer} closed the stream before saying who it is")
    try:
        frame = Frame.FromString(data)
    except PARSE_ERRORS:
        frame = Frame()
    if not frame.HasField("hello"):
        raise HandshakeRefusedError(
            f"the first frame of {connection.peer} is no hello ({len(data)} bytes)", RefusalCode.MALFORMED
        )
    return frame


def _to_wire(hello: Hello, *, accepts: bool = False) -> WireHello:
    return WireHello(
        protocol_min=hello.protocol_min,
        protocol_max=hello.protocol_max,
        cluster=hello.cluster,
        member_id=hello.member_id,
        address=hello.address,
        expected_member_id=hello.expected_member_id,
        settings=hello.settings,
        lane=hello.lane.name,
        message_bytes_max=hello.message_bytes_max,
        traces=hello.traces,
        dialled=hello.dialled,
        number=hello.number,
        joining=hello.joining or (hello.expects_members and not accepts),
        blocked=[Blocked(member_id=member_id, reason=reason) for member_id, reason in hello.blocked.items()],
        part=[] if accepts else sorted(hello.part),
    )


def _from_wire(wire: WireHello) -> Hello:
    return Hello(
        protocol_min=wire.protocol_min,
        protocol_max=wire.protocol_max,
        cluster=wire.cluster,
        member_id=wire.member_id,
        address=wire.address,
        expected_member_id=wire.expected_member_id,
        settings=wire.settings,
        message_bytes_max=wire.message_bytes_max,
        traces=wire.traces,
        joining=wire.joining,
        dialled=wire.dialled,
        number=wire.number,
        lane=Lane.SYSTEM if int(wire.lane) == Lane.SYSTEM.value else Lane.DATA,
        # Members keep no more entries than this, and millions would block the event loop. Ignoring the rest does no
        # harm: the peer refuses the members that it blocks itself.
        blocked={blocked.member_id: blocked.reason for blocked in wire.blocked[:BLOCKED_MAX]},
        part=frozenset(wire.part[:BLOCKED_MAX]),
    )


def _code(wire: int) -> RefusalCode:
    try:
        return RefusalCode(wire)
    except ValueError:
        return RefusalCode.OTHER


@dataclass(frozen=True, slots=True)
class BlockedMember:
    """An incarnation that this process doesn't talk to."""

    member_id: str
    reason: str
    since: float
    """Seconds since 1970, by the clock of the member that decided it. For people only: no code depends on it."""

    by: str = ""
    """The member that decided it; empty: this process."""


class BlockList:
    """The incarnations that this process doesn't talk to, oldest first.

    Entries are by member id: a process that joins again gets another one, and its new incarnation isn't blocked.
    """

    def __init__(self, wall: Callable[[], float], on_block: Callable[[BlockedMember], None]) -> None:
        """`wall` returns the seconds since 1970. `on_block` is called once for each new entry, and ends the streams to
        that member.
        """
        self._wall = wall
        self._on_block = on_block
        self._members: dict[str, BlockedMember] = {}

    def block(self, member_id: str, reason: str, by: str = "") -> None:
        """Stop talking to this incarnation. Blocking it again keeps the first reason."""
        if not member_id or member_id in self._members:
            return
        entry = BlockedMember(member_id, reason, self._wall(), by)
        self._members[member_id] = entry
        while len(self._members) > BLOCKED_MAX:
            del self._members[next(iter(self._members))]
        self._on_block(entry)

    def clear(self, member_id: str) -> None:
        """Unblock this incarnation."""
        self._members.pop(member_id, None)

    def reason_of(self, member_id: str) -> str | None:
        """The reason why this incarnation is blocked; None if it isn't."""
        entry = self._members.get(member_id)
        return None if entry is None else entry.reason

    def __contains__(self, member_id: object) -> bool:
        return member_id in self._members

    @property
    def blocked_members(self) -> tuple[BlockedMember, ...]:
        """All entries, oldest first."""
        return tuple(self._members.values())

    @property
    def reasons(self) -> Mapping[str, str]:
        """Member id to reason, as a hello carries them."""
        return {entry.member_id: entry.reason for entry in self._members.values()}

    def __repr__(self) -> str:
        return f"BlockList({', '.join(self._members)})"
