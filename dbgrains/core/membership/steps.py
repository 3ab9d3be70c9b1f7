"""The messages of the membership protocol, and the steps that `Membership` returns for `gossiper` to execute."""

from dataclasses import dataclass

from dbgrains.core.membership.blocks import BlockEntry
from dbgrains.core.membership.gossip_state import Delta, DeltaRequest, Digest, Update
from dbgrains.model.topology import Member, Topology


@dataclass(frozen=True, slots=True)
class GossipRequest:
    """The sender's new entries, and a digest of its state. With neither, the request is a ping."""

    cluster: str
    sender: str
    deltas: tuple[Delta, ...] = ()
    digest: Digest | None = None


@dataclass(frozen=True, slots=True)
class GossipReply:
    """The entries that the requester lacks, and those that it should push back."""

    deltas: tuple[Delta, ...] = ()
    wanted: tuple[DeltaRequest, ...] = ()
    refused: str = ""
    """The reason for rejecting the request, or an empty string."""

    blocked: bool = False
    """True if the request was rejected because its sender is blocked."""


@dataclass(frozen=True, slots=True)
class Exchange:
    """Send the request, then call `on_reply` or `on_no_reply`."""

    member: Member
    request: GossipRequest
    timeout_s: float


@dataclass(frozen=True, slots=True)
class Push:
    """Send the request and ignore the reply."""

    member: Member
    request: GossipRequest


@dataclass(frozen=True, slots=True)
class ProbeIndirectly:
    """Have the helpers probe the target, then call `on_indirect_probes` with their results."""

    target: Member
    helpers: tuple[Member, ...]
    timeout_s: float


@dataclass(frozen=True, slots=True)
class EntryUpdated:
    """A gossip entry has changed, either this member's or another's."""

    update: Update


@dataclass(frozen=True, slots=True)
class ViewChanged:
    topology: Topology


@dataclass(frozen=True, slots=True)
class SuspicionChanged:
    member_id: str
    suspected: bool


@dataclass(frozen=True, slots=True)
class BlockChanged:
    """A member was blocked or unblocked."""

    member_id: str
    entry: BlockEntry


@dataclass(frozen=True, slots=True)
class BlocksExpired:
    member_ids: list[str]


@dataclass(frozen=True, slots=True)
class BlockedByOthers:
    """This member has been blocked."""

    reason: str


type Step = (
    Exchange
    | Push
    | ProbeIndirectly
    | EntryUpdated
    | ViewChanged
    | SuspicionChanged
    | BlockChanged
    | BlocksExpired
    | BlockedByOthers
)
