"""Events and counters of the links to other processes.

The events are published on the system's event stream. `RemoteStatistics` has the counters, which `Remote.statistics`
returns: plain ints, so that counting costs almost nothing.
"""

from __future__ import annotations

from dataclasses import dataclass

from dbgrains.remote.handshake import Hello, RefusalCode


@dataclass(frozen=True, slots=True)
class EndpointConnected:
    """The first stream to a peer is open."""

    address: str
    member_id: str
    joining: bool = False
    """True if the peer has not joined its cluster yet."""


@dataclass(frozen=True, slots=True)
class EndpointRefused:
    """The handshake with a peer was refused, by the peer or by this process.

    EndpointTerminated follows if this process had opened the stream. Of the others, only those are published that were
    refused because one of the two processes is blocked, or because a member has other settings than this process,
    which has not joined yet or did not find that member when it joined.
    """

    address: str
    member_id: str
    code: RefusalCode
    reason: str
    peer: Hello | None = None
    """The hello of the peer, with its member id; None if it said none."""

    about: str = ""
    """Member id of the process that the refusal is about; empty if that isn't known."""


@dataclass(frozen=True, slots=True)
class EndpointTerminated:
    """A peer was given up: it left, was replaced, refused the handshake, or could not be reached for too long.

    Its watchers were told, and the requests that waited for it have failed. Another incarnation at the same address is
    another peer.
    """

    address: str
    member_id: str
    reason: str


@dataclass(slots=True)
class RemoteStatistics:
    """Totals since the start, over all peers."""

    frames_sent: int = 0
    frames_received: int = 0
    bytes_sent: int = 0
    """Bytes of frames, before encryption."""
    bytes_received: int = 0
    messages_sent: int = 0
    messages_received: int = 0
    frames_malformed: int = 0
    """Bytes that were no frame, or a frame that contradicted itself."""
    messages_undecodable: int = 0
    """Messages of unknown type or with a broken payload. The sender of a request was told."""
    replies_late: int = 0
    """Answers without a waiting request: too late, a second one, or an invented one."""
    requests_refused: int = 0
    """Requests that were refused because too many requests of the same peer were unanswered."""
    handshakes_refused: int = 0
    connections_lost: int = 0
