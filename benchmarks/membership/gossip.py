"""Gossip: convergence time, CPU and traffic for 10 to 1,000 members.

Simulated members run the real protocol and encoding over an in-memory network. CPU time includes the simulator, and
excludes network I/O.
"""

import gc
import time
from typing import Final

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains.config import GossipConfig
from dbgrains.core.membership import codec as gossip_codec
from dbgrains.core.membership.gossip_state import Delta, GossipReplica, StateEntry
from dbgrains.core.membership.heartbeat import ActorStatistics, GossipKeys, MemberHeartbeat
from dbgrains.core.membership.steps import GossipReply, GossipRequest
from dbgrains.model.identity import ulid
from dbgrains.model.topology import Member
from tests.simulation.support.simulated_members import SimulatedMembers, Traffic

SIZES: Final = (10, 100, 300)
"""To simulate ten rounds of a thousand members takes half an hour."""

EXCHANGE_SIZES: Final = (10, 30, 100, 300, 1000)

WARM_ROUNDS: Final = 5


async def rows(effort: Effort) -> list[Row]:
    """Rounds to a topology consensus, CPU time of a member, and bytes per round."""
    found = [_consensus(size) for size in SIZES]
    for size in SIZES if effort.scale >= 1 else SIZES[:2]:
        found += _cost(size)
    for size in EXCHANGE_SIZES:
        found.append(Row.of(f"largest exchange, {size} members", exchange_bytes(size), "B", Target(at_most=16_000)))
    return found


def exchange_bytes(size: int) -> int:
    """Size of a request and its reply in the worst case: the peer has a newer heartbeat of every member."""
    config = GossipConfig()
    members = [Member(f"node{n}.{ulid(1, n)}", "10.0.0.1:7000", frozenset({"cart"})) for n in range(size)]
    asking, asked = members[0].id, members[1].id
    books = {me: GossipReplica(me, config, gossip_codec.size_of) for me in (asking, asked)}
    for me, sequence in ((asking, 1), (asked, 2)):
        for member in members:
            beat = MemberHeartbeat(member, actor_statistics=ActorStatistics({"cart": 1000}))
            if member.id == me:
                books[me].write({GossipKeys.HEARTBEAT: beat}, 0.0)
            else:
                books[me].merge([Delta(member.id, 0, ((GossipKeys.HEARTBEAT, StateEntry(sequence, beat)),))], 0.0)

    def exchange() -> int:
        deltas, digest = books[asking].request_for(asked)
        question = gossip_codec.request_to_wire(GossipRequest("shop", asking, deltas, digest))
        answer = gossip_codec.reply_to_wire(GossipReply(*books[asked].reply_to(digest)))
        return question.ByteSize() + answer.ByteSize()

    return max(exchange() for _ in range(1 + size // config.digest_max))  # each compares other members


def _consensus(size: int) -> Row:
    """All members start together, and the provider gives each of them the full list."""
    cluster = SimulatedMembers(size, seed=1)
    took_s = cluster.run_until(cluster.topology_consensus, 30.0)
    assert took_s is not None
    rounds = took_s / cluster.config.gossip.interval_s
    return Row.of(f"rounds to topology consensus, {size} members", rounds, "rounds", Target(at_most=10))


def _cost(size: int) -> list[Row]:
    """When nothing happens but heartbeats."""
    cluster = SimulatedMembers(size, seed=1, through_wire=True)
    interval_s = cluster.config.gossip.interval_s
    cluster.run(WARM_ROUNDS * interval_s)
    for process in cluster.members:
        process.traffic = Traffic()
    gc.collect()
    rounds = min(10, 1200 // size)
    began = time.process_time()
    cluster.run(rounds * interval_s)
    cpu_s = time.process_time() - began
    share = 100 * cpu_s / (rounds * interval_s * size)
    sent = sum(process.traffic.bytes for process in cluster.members) / rounds / size
    messages = sum(process.traffic.messages for process in cluster.members) / (rounds * interval_s * size)
    target = Target(at_most=2.0) if size == 100 else Target()
    return [
        Row.of(f"CPU per member, {size} members", share, "%", target),
        Row.of(f"messages per member, {size} members", messages, "/s", Target()),
        Row.of(f"bytes per round and member, {size} members", sent, "B", Target()),
    ]
