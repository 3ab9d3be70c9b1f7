"""Gossip serialization: round trips, forwarding of unknown data, and size limits."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import GOSSIP_ENTRIES_MAX, GossipConfig
from dbgrains.core.membership import blocks as block_entries
from dbgrains.core.membership import codec as gossip_codec
from dbgrains.core.membership.blocks import GOSSIPED_MAX, REASON_MAX, BlockEntry
from dbgrains.core.membership.codec import UnknownEntry, Value, size_of
from dbgrains.core.membership.failure_detector import Contact
from dbgrains.core.membership.gossip_state import (
    NO_STATE,
    Delta,
    DeltaRequest,
    Digest,
    GossipReplica,
    StateEntry,
    write,
)
from dbgrains.core.membership.heartbeat import ActorStatistics, GossipKeys, MemberHeartbeat, MemberState
from dbgrains.core.membership.steps import GossipReply, GossipRequest
from dbgrains.model.contract import Fingerprints
from dbgrains.model.token_floor import TokenFloors
from dbgrains.model.topology import Member
from dbgrains.wire import gossip_pb2 as wire

ME = Member("a.01", "h:1", frozenset({"cart", "order"}), {"zone": "ä"})

names = st.text(st.characters(codec="utf-8"), min_size=1, max_size=40)
heartbeats = st.builds(
    MemberHeartbeat,
    st.builds(
        Member,
        names,
        names,
        st.frozensets(names, max_size=20),
        st.dictionaries(names, names, max_size=20),
    ),
    st.sampled_from(MemberState),
    st.integers(0, 1 << 62),
    st.builds(ActorStatistics, st.dictionaries(names, st.integers(0, 1 << 31), max_size=20)),
    st.floats(0, 1000, width=32),
    names,
    names,
)
fingerprints = st.builds(Fingerprints, st.dictionaries(names, names, max_size=20))
blocks = st.lists(
    st.tuples(names, st.builds(BlockEntry, st.integers(1, 9), st.booleans(), st.floats(0, 2e9), names, names)),
    max_size=20,
).map(tuple)
values = {
    GossipKeys.HEARTBEAT: heartbeats,
    GossipKeys.TOPOLOGY: st.integers(0, (1 << 64) - 1),
    GossipKeys.SUSPECTS: st.dictionaries(names, st.integers(0, 1 << 62), max_size=20),
    GossipKeys.BLOCKED: blocks,
    GossipKeys.CONTRACTS: fingerprints,
    GossipKeys.TOKENS: st.builds(TokenFloors, st.lists(st.integers(0, 1 << 53), max_size=70).map(tuple)),
    "shop:version": st.builds(Value, names, st.binary(max_size=300)),
}
entries = st.one_of([st.tuples(st.just(key), said) for key, said in values.items()])


def told(request: GossipRequest) -> wire.GossipRequest:
    return wire.GossipRequest.FromString(gossip_codec.request_to_wire(request).SerializeToString())


def answered(reply: GossipReply) -> wire.GossipReply:
    return wire.GossipReply.FromString(gossip_codec.reply_to_wire(reply).SerializeToString())


def deltas(*said: tuple[str, object], owner: str = "a.01") -> tuple[Delta, ...]:
    return (
        Delta(owner, 0, tuple((key, StateEntry(number, value)) for number, (key, value) in enumerate(said, start=1))),
    )


@pytest.mark.slow
@given(st.lists(entries, min_size=1, max_size=5), st.integers(0, 1 << 63))
def test_round_trip(said, low):
    request = GossipRequest("shop", "a.01", deltas(*said), Digest(low, 1 << 64, (low, low + 1), (7, 8)))
    reply = GossipReply(deltas(*said), (DeltaRequest(low, 3),), "why", True)

    assert gossip_codec.request_from_wire(told(request)) == request
    assert gossip_codec.reply_from_wire(answered(reply)) == reply


@pytest.mark.gate
@given(entries)
def test_entry_weight_is_upper_bound(entry):
    key, value = entry
    empty = gossip_codec.request_to_wire(GossipRequest("shop", "a.01")).ByteSize()

    size = gossip_codec.request_to_wire(GossipRequest("shop", "a.01", deltas((key, value)))).ByteSize() - empty

    assert size <= size_of(value)


def test_known_entries_are_not_decoded():
    known = write(NO_STATE, "a.01", {"x": 1, "y": 2}, 0.0)
    said = deltas(("x", Value("t", b"1")), ("y", Value("t", b"2")), ("z", Value("t", b"3")))

    heard = gossip_codec.request_from_wire(told(GossipRequest("shop", "a.01", said)), known).deltas

    assert [[key for key, _ in item.entries] for item in heard] == [["z"]]
    assert gossip_codec.reply_from_wire(answered(GossipReply(said)), write(known, "a.01", {"z": 3}, 0.0)).deltas == ()


def test_excess_states_are_truncated():
    deltas = tuple(Delta(f"m.{number}", 0, (("key", StateEntry(1, 7)),)) for number in range(9))
    data = gossip_codec.request_to_wire(GossipRequest("shop", "m.0", deltas))
    reply = gossip_codec.reply_to_wire(GossipReply(deltas))

    assert gossip_codec.request_from_wire(data, states_max=4).deltas == deltas[:4]
    assert gossip_codec.reply_from_wire(reply, states_max=4).deltas == deltas[:4]


def test_excess_entries_are_truncated():
    said = [(f"key {number}", 7) for number in range(GOSSIP_ENTRIES_MAX)]
    request = GossipRequest("shop", "m.0", (*deltas(*said, ("one", 7), owner="m.0"), *deltas(("more", 7), owner="m.1")))

    assert gossip_codec.request_from_wire(told(request)).deltas == deltas(*said, owner="m.0")


def test_oversized_digest_narrows_range():
    count = GOSSIP_ENTRIES_MAX + 5
    digest = Digest(0, 1 << 64, tuple(range(count)), (1,) * count)
    wanted = tuple(DeltaRequest(number, 1) for number in range(count))

    heard = gossip_codec.request_from_wire(told(GossipRequest("shop", "m.0", digest=digest))).digest

    assert heard == Digest(0, GOSSIP_ENTRIES_MAX, tuple(range(GOSSIP_ENTRIES_MAX)), (1,) * GOSSIP_ENTRIES_MAX)
    assert gossip_codec.reply_from_wire(answered(GossipReply(wanted=wanted))).wanted == wanted[:GOSSIP_ENTRIES_MAX]


def test_oversized_block_list_is_truncated():
    said = tuple((f"m.{number}", BlockEntry(1, True, 0.0, "", "m.0")) for number in range(GOSSIPED_MAX + 5))

    heard = gossip_codec.request_from_wire(told(GossipRequest("shop", "m.0", deltas((GossipKeys.BLOCKED, said)))))

    assert heard.deltas == deltas((GossipKeys.BLOCKED, said[:GOSSIPED_MAX]))


def test_newer_data_is_forwarded_verbatim():
    later = wire.GossipRequest(cluster="shop", sender="a.01")
    item = later.news.add(owner="a.01")
    item.entries.add(key="dbgrains:of a later version", sequence=1).other.payload = b"new"
    item.entries.add(key=GossipKeys.HEARTBEAT, sequence=2).heartbeat = b"\xff not a heartbeat"

    heard = gossip_codec.request_from_wire(later)
    passed_on = told(heard)

    assert [type(entry.value) for _, entry in heard.deltas[0].entries] == [UnknownEntry, UnknownEntry]
    assert passed_on.news == later.news


def test_unknown_member_state_reads_as_running():
    data = wire.Heartbeat(state="meditating")
    data.member.id = "a.01"
    request = wire.GossipRequest()
    request.news.add(owner="a.01").entries.add(key="k", sequence=1).heartbeat = data.SerializeToString()

    heard = gossip_codec.request_from_wire(request).deltas[0].entries[0][1].value

    assert isinstance(heard, MemberHeartbeat)
    assert heard.state is MemberState.ACTIVE


def test_heartbeat_is_forwarded_verbatim():
    first = told(GossipRequest("shop", "a.01", deltas((GossipKeys.HEARTBEAT, MemberHeartbeat(ME)))))

    heard = gossip_codec.request_from_wire(first)
    second = told(replace(heard, sender="b.01"))

    assert second.news == first.news


@pytest.mark.parametrize("contact", Contact)
def test_probe_and_reply_round_trip(contact):
    assert gossip_codec.member_from_wire(gossip_codec.member_to_wire(ME)) == ME
    assert gossip_codec.contact_in(wire.ProbeReply(contact=contact.value)) is contact
    assert gossip_codec.contact_in(wire.ProbeReply(contact="a later word")) is None


class TestSize:
    """Members that host very many kinds, and block lists that are full, must fit through the same door."""

    config = GossipConfig()

    def answer_of(self, said: dict[str, dict[str, object]]) -> int:
        book = GossipReplica("me.01", self.config, size_of)
        book.write({"x": 1}, 0.0)
        for owner, written in said.items():
            book.merge(deltas(*written.items(), owner=owner), 0.0)
        found, _ = book.reply_to(Digest(0, 1 << 64, (), ()))
        assert found
        return gossip_codec.reply_to_wire(GossipReply(found)).ByteSize()

    def test_large_heartbeats_are_limited_per_message(self):
        kinds = frozenset(f"{'a kind with a very long name ' * 4}{number}" for number in range(300))
        said = {}
        for number in range(100):
            member = Member(f"m{number}.01", f"h:{number}", kinds)
            said[member.id] = {GossipKeys.HEARTBEAT: MemberHeartbeat(member)}

        size = self.answer_of(said)

        assert 100_000 < size <= self.config.message_bytes_max + 64 * 1024

    def test_full_block_list_fits_one_message(self):
        known: block_entries.Blocks = {}
        for number in range(block_entries.GOSSIPED_MAX):
            known = block_entries.blocked(known, f"m{number}.01", reason="because " * 10_000, by="a.01", wall=1.0)
        said = block_entries.gossiped(known)

        assert all(len(entry.reason) <= REASON_MAX for _, entry in said)
        assert self.answer_of({"a.01": {GossipKeys.BLOCKED: said}}) < 2 * self.config.message_bytes_max
