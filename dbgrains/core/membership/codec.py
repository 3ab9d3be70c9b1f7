"""Protobuf encoding of gossip messages.

Built-in entries have protobuf types, so later releases can add fields. Application values are opaque bytes until the
application reads them. An entry that cannot be decoded is relayed unchanged, so that it never stops gossip.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

from dbgrains.config import GOSSIP_ENTRIES_MAX
from dbgrains.core.membership.blocks import GOSSIPED_MAX, BlockEntry
from dbgrains.core.membership.failure_detector import Contact
from dbgrains.core.membership.gossip_state import (
    HASHES_END,
    NO_ENTRIES,
    NO_STATE,
    Delta,
    DeltaRequest,
    Digest,
    State,
    StateEntry,
)
from dbgrains.core.membership.heartbeat import RELIEF_MAX, ActorStatistics, GossipKeys, MemberHeartbeat, MemberState
from dbgrains.core.membership.steps import GossipReply, GossipRequest
from dbgrains.model.contract import Fingerprints
from dbgrains.model.token_floor import TokenFloors
from dbgrains.model.topology import Member
from dbgrains.serialization.protobuf_errors import PARSE_ERRORS
from dbgrains.wire import gossip_pb2 as wire

ENTRY_BYTES: Final = 256
"""Upper bound for the size of an entry, excluding its strings."""

_NO_LABELS: Final[Mapping[str, str]] = frozendict()

_STATES: Final = {state.value: state for state in MemberState}


@dataclass(frozen=True, slots=True)
class Value:
    """A serialized application value."""

    type: str
    payload: bytes


@dataclass(frozen=True, slots=True)
class UnknownEntry:
    """An entry that this release cannot decode. It is relayed as received."""

    entry: bytes


def size_of(value: object) -> int:
    """An upper bound for the encoded size of an entry, computed without encoding it."""
    if isinstance(value, MemberHeartbeat):
        return ENTRY_BYTES + (len(value.encoded) or _size_of_heartbeat(value))
    if isinstance(value, Value):
        return ENTRY_BYTES + len(value.payload) + _utf8_size(value.type)
    if isinstance(value, UnknownEntry):
        return len(value.entry)
    if isinstance(value, TokenFloors):
        return ENTRY_BYTES + 10 * len(value.by_shard)
    if isinstance(value, Fingerprints):
        return ENTRY_BYTES + sum(32 + _utf8_size(kind) + _utf8_size(print_) for kind, print_ in value.by_kind.items())
    if isinstance(value, tuple):
        return ENTRY_BYTES + sum(
            64 + _utf8_size(id_) + _utf8_size(block.by) + _utf8_size(block.reason) for id_, block in value
        )
    if isinstance(value, Mapping):
        return ENTRY_BYTES + sum(32 + _utf8_size(id_) for id_ in value)
    return ENTRY_BYTES


def _size_of_heartbeat(heartbeat: MemberHeartbeat) -> int:
    member, counts = heartbeat.member, heartbeat.actor_statistics.actor_count
    return (
        _utf8_size(member.id) + _utf8_size(member.address)
        + _utf8_size(heartbeat.version) + _utf8_size(heartbeat.stalled)
        + sum(8 + _utf8_size(kind) for kind in member.kinds)
        + sum(16 + _utf8_size(kind) for kind in counts)
        + sum(16 + _utf8_size(name) + _utf8_size(text) for name, text in member.labels.items())
    )  # fmt: skip


def _utf8_size(text: str) -> int:
    return len(text) if text.isascii() else len(text.encode(errors="replace"))


def request_to_wire(request: GossipRequest) -> wire.GossipRequest:
    out = wire.GossipRequest(cluster=request.cluster, sender=request.sender)
    _add_deltas(out, request.deltas)
    digest = request.digest
    if digest is not None:
        out.digest.low = digest.low
        out.digest.high = digest.high % HASHES_END
        out.digest.hashes.extend(digest.hashes)
        out.digest.versions.extend(digest.versions)
    return out


def request_from_wire(
    data: wire.GossipRequest, known: State = NO_STATE, states_max: int | None = None
) -> GossipRequest:
    """Decode a request, skipping entries that are already `known`: most arrive from several members.

    At most `states_max` deltas are decoded. A later exchange resends the rest.
    """
    digest = None
    if data.HasField("digest"):
        received = data.digest
        count = min(len(received.hashes), len(received.versions))
        high = received.high or HASHES_END  # which does not fit in 64 bits, and is sent as 0
        if count > GOSSIP_ENTRIES_MAX:
            # An owner that is in the range but not listed counts as unknown to the sender. The hashes are sorted, so
            # the range must end at the first one that is dropped.
            count = GOSSIP_ENTRIES_MAX
            high = received.hashes[GOSSIP_ENTRIES_MAX]
        digest = Digest(received.low, high, tuple(received.hashes[:count]), tuple(received.versions[:count]))
    return GossipRequest(data.cluster, data.sender, _deltas_from_wire(data.news[:states_max], known), digest)


def reply_to_wire(reply: GossipReply) -> wire.GossipReply:
    out = wire.GossipReply(
        wanted_hashes=[wanted.owner_hash for wanted in reply.wanted],
        wanted_versions=[wanted.version for wanted in reply.wanted],
        refused=reply.refused,
        blocked=reply.blocked,
    )
    _add_deltas(out, reply.deltas)
    return out


def reply_from_wire(data: wire.GossipReply, known: State = NO_STATE, states_max: int | None = None) -> GossipReply:
    pairs = zip(data.wanted_hashes[:GOSSIP_ENTRIES_MAX], data.wanted_versions, strict=False)
    wanted = tuple(DeltaRequest(*pair) for pair in pairs)
    return GossipReply(_deltas_from_wire(data.news[:states_max], known), wanted, data.refused, data.blocked)


def contact_in(reply: object) -> Contact | None:
    """The result of a helper's probe. None if `reply` is no `ProbeReply`, or has a value from a newer release."""
    try:
        return Contact(reply.contact) if isinstance(reply, wire.ProbeReply) else None
    except ValueError:
        return None


def _add_deltas(message: wire.GossipRequest | wire.GossipReply, deltas: Iterable[Delta]) -> None:
    """Build the deltas inside `message`, because protobuf would copy every part that was built separately."""
    for item in deltas:
        news = message.news.add(owner=item.owner, since=item.since)
        for key, entry in item.entries:
            _fill_entry(news.entries.add(), key, entry)


def _fill_entry(out: wire.Entry, key: str, entry: StateEntry) -> None:
    value = entry.value
    if isinstance(value, UnknownEntry):
        out.MergeFromString(value.entry)
        return
    out.key, out.sequence = key, entry.sequence
    if isinstance(value, MemberHeartbeat):
        out.heartbeat = value.encoded or _heartbeat_to_bytes(value)
    elif isinstance(value, Value):
        out.other.type = value.type
        out.other.payload = value.payload
    elif isinstance(value, int):
        out.topology_hash = value
    elif isinstance(value, Fingerprints):
        out.contracts.SetInParent()
        out.contracts.fingerprints.update(value.by_kind)
    elif isinstance(value, TokenFloors):
        out.tokens.largest.extend(value.by_shard)
        out.tokens.SetInParent()
    elif isinstance(value, Mapping):
        out.suspects.incarnations.update(value)
        out.suspects.SetInParent()
    elif isinstance(value, tuple):
        out.blocks.SetInParent()
        for member_id, block in value:
            out.blocks.blocks.add(
                member_id=member_id, version=block.version, blocked=block.blocked, since=block.since,
                reason=block.reason, by=block.by,
            )  # fmt: skip


def _heartbeat_to_bytes(heartbeat: MemberHeartbeat) -> bytes:
    return wire.Heartbeat(
        member=member_to_wire(heartbeat.member),
        state=heartbeat.state.value,
        incarnation=heartbeat.incarnation,
        actor_count=dict(heartbeat.actor_statistics.actor_count),
        loop_lag_s=heartbeat.loop_lag_s,
        version=heartbeat.version,
        stalled=heartbeat.stalled,
        busy=heartbeat.busy,
        relief=heartbeat.relief,
    ).SerializeToString()


def member_to_wire(member: Member) -> wire.Member:
    return wire.Member(id=member.id, address=member.address, kinds=sorted(member.kinds), labels=dict(member.labels))


def _deltas_from_wire(data: Iterable[wire.News], known: State) -> tuple[Delta, ...]:
    deltas = []
    entries_left = GOSSIP_ENTRIES_MAX
    for item in data:
        owner = item.owner
        held = known.get(owner, NO_ENTRIES).version
        entries = []
        for entry in item.entries:
            sequence = entry.sequence
            if sequence <= held:
                continue
            if not entries_left:
                break  # entries are in sequence order, so those decoded so far are a valid delta
            entries_left -= 1
            entries.append((entry.key, StateEntry(sequence, _value_from_wire(entry))))
        if entries:
            deltas.append(Delta(owner, item.since, tuple(entries)))
    return tuple(deltas)


def _value_from_wire(entry: wire.Entry) -> object:
    match entry.WhichOneof("value"):
        case "heartbeat":
            try:
                return _heartbeat_from_bytes(entry.heartbeat)
            except PARSE_ERRORS:
                return UnknownEntry(entry.SerializeToString())
        case "topology_hash":
            return entry.topology_hash
        case "suspects":
            return dict(entry.suspects.incarnations)
        case "blocks":
            return tuple(
                (block.member_id, BlockEntry(block.version, block.blocked, block.since, block.reason, block.by))
                for block in entry.blocks.blocks[:GOSSIPED_MAX]
            )
        case "contracts":
            return Fingerprints(dict(entry.contracts.fingerprints))
        case "tokens":
            return TokenFloors(tuple(entry.tokens.largest))
        case "other" if not entry.key.startswith(GossipKeys.PREFIX):
            return Value(entry.other.type, entry.other.payload)
    return UnknownEntry(entry.SerializeToString())


def _heartbeat_from_bytes(encoded: bytes) -> MemberHeartbeat:
    data = wire.Heartbeat.FromString(encoded)
    return MemberHeartbeat(
        member=member_from_wire(data.member),
        # An unknown state comes from a newer release. Its sender is evidently running.
        state=_STATES.get(data.state, MemberState.ACTIVE),
        incarnation=data.incarnation,
        actor_statistics=ActorStatistics(dict(data.actor_count)),
        loop_lag_s=data.loop_lag_s,
        version=data.version,
        stalled=data.stalled,
        busy=data.busy,
        relief=min(data.relief, RELIEF_MAX),
        encoded=encoded,
    )


def member_from_wire(data: wire.Member) -> Member:
    labels = data.labels
    return Member(data.id, data.address, frozenset(data.kinds), dict(labels) if labels else _NO_LABELS)
