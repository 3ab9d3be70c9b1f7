"""The connection events on the system's event stream, and the counters behind `Remote.statistics`."""

from dataclasses import dataclass
from typing import Self

from dbgrains.remote.handshake import HandshakeRefusedError, Hello, RejectionCode


@dataclass(frozen=True, slots=True)
class EndpointConnected:
    """The first stream to a peer has opened."""

    address: str
    member_id: str
    joining: bool = False
    """True if the peer has not joined its cluster yet."""


@dataclass(frozen=True, slots=True)
class EndpointRejected:
    """The peer or this process rejected a handshake.

    For an outbound stream, `EndpointTerminated` follows. An inbound rejection is published only if one of the processes
    is blocked, or if a member has different settings and this process either is still joining or did not find that
    member when it joined.
    """

    address: str
    member_id: str
    code: RejectionCode
    reason: str
    peer: Hello | None = None
    """The peer's hello. None if it sent none."""

    about: str = ""
    """The member ID of the process at fault. Empty if unknown."""

    @classmethod
    def _of(cls, address: str, member_id: str, error: HandshakeRefusedError) -> Self:
        return cls(address, member_id, error.code, str(error), error.peer, error.about)


@dataclass(frozen=True, slots=True)
class EndpointTerminated:
    """A peer is gone: it left, was replaced, rejected the handshake, or was unreachable for too long.

    Its requests have failed, and the watchers of its actors are notified. A new incarnation at the same address is a
    different peer.
    """

    address: str
    member_id: str
    reason: str


@dataclass(slots=True)
class RemoteStatistics:
    """Totals since the start, across all peers."""

    frames_sent: int = 0
    frames_received: int = 0
    bytes_sent: int = 0
    """Frame bytes, before encryption."""
    bytes_received: int = 0
    messages_sent: int = 0
    messages_received: int = 0
    frames_malformed: int = 0
    """Frames that could not be parsed, or were inconsistent."""
    messages_undecodable: int = 0
    """Messages with an unknown type or an invalid payload. Requests among them got an error response."""
    replies_late: int = 0
    """Responses without a pending request: late, duplicate or unsolicited."""
    requests_refused: int = 0
    """Requests rejected because their peer had too many in progress."""
    handshakes_refused: int = 0
    connections_lost: int = 0
