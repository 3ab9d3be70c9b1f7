"""
The real membership protocol under simulated member and network faults.

The ID of a failing test contains its seed, which replays the same run.
"""

import math
from dataclasses import replace

import pytest

from dbgrains.config import ClusterConfig
from dbgrains.core.membership.steps import GossipRequest
from dbgrains.model.topology import by_age
from tests.simulation.support.simulated_members import SimulatedMembers
from tests.support.parameters import thorough_after_first

KILLED_S = 3.0
"""What `for_lan` promises for a killed member."""

FROZEN_S = 6.0
"""And for a frozen one."""

UNREACHED_S = 15.0
"""And for one that speaks, and that no other member can connect to."""

SEEDS = thorough_after_first(range(3))


def settled(size: int, seed: int, **options) -> SimulatedMembers:
    """A cluster whose membership views have converged."""
    cluster = SimulatedMembers(size, seed=seed, **options)
    assert cluster.run_until(cluster.topology_consensus, 10) is not None
    return cluster


def all_back(cluster: SimulatedMembers) -> bool:
    """Whether every process runs, and all see exactly each other."""
    return len(cluster.up()) == len(cluster.members) and cluster.agree()


def blocked(cluster: SimulatedMembers) -> set[str]:
    return {record.member_id for record in cluster.block_records}


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 2, 3, 10, 50])
def test_concurrent_starters_agree_on_topology(size):
    cluster = SimulatedMembers(size, seed=size)

    took = cluster.run_until(cluster.topology_consensus, 10)

    rounds = took / cluster.config.gossip.interval_s
    assert rounds <= 2 + math.log(size, 2)
    assert len({m.view.hash for m in cluster.members}) == 1


@pytest.mark.gate
def test_expired_block_is_not_revived():
    config = ClusterConfig.for_lan()
    config = replace(config, failure_detection=replace(config.failure_detection, block_expiry_s=30.0))
    cluster = settled(5, 1, config=config)
    victim = cluster.members[0]

    cluster.kill(victim)
    assert cluster.run_until(cluster.agree, KILLED_S) is not None
    cluster.run(20)
    assert all(victim.id in m.machine.block_list.blocks for m in cluster.up())
    del cluster.registered[victim.id]
    cluster.run(40)

    assert not any(victim.id in m.machine.block_list.blocks for m in cluster.up())
    assert cluster.agree()


def test_unblock_propagates():
    cluster = settled(5, 1)
    stranger = "x.0000000001AAAAAAAAAAAAAAAA"

    cluster._do(cluster.members[0], cluster.members[0].machine.block(stranger, "by hand", cluster.now, 0.0))
    assert (
        cluster.run_until(
            lambda: (
                all(
                    m.machine.block_list.blocks[stranger].blocked
                    for m in cluster.up()
                    if stranger in m.machine.block_list.blocks
                )
                and all(stranger in m.machine.block_list.blocks for m in cluster.up())
            ),
            5,
        )
        is not None
    )
    cluster._do(cluster.members[3], cluster.members[3].machine.clear(stranger, cluster.now, 0.0))

    assert (
        cluster.run_until(lambda: not any(m.machine.block_list.blocks[stranger].blocked for m in cluster.up()), 5)
        is not None
    )


@pytest.mark.thorough
def test_300_members_agree_in_ten_rounds():
    cluster = SimulatedMembers(300, seed=1)

    took = cluster.run_until(cluster.topology_consensus, 10)

    assert took is not None
    assert took / cluster.config.gossip.interval_s <= 10


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_healthy_members_are_never_suspected(seed):
    cluster = settled(10, seed)

    cluster.run(40)

    assert not cluster.block_records
    assert all(m.machine.health.score == 0 for m in cluster.members)
    assert cluster.topology_consensus()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [2, 3, 10])
def test_killed_member_is_blocked_in_time(size, seed):
    cluster = settled(size, seed)
    candidates = cluster.members if size > 2 else [max(cluster.members, key=lambda process: by_age(process.id))]
    victim = cluster.random.choice(candidates)

    cluster.kill(victim)
    took = cluster.run_until(cluster.agree, 20)

    assert took is not None
    assert took <= KILLED_S
    assert blocked(cluster) == {victim.id}


@pytest.mark.parametrize("seed", SEEDS)
def test_provider_removes_older_of_two_members(seed):
    """A firewall that rejects connections looks like a crash, and then the two members would evict each other."""
    cluster = settled(2, seed)
    older, newer = sorted(cluster.members, key=lambda process: by_age(process.id))

    cluster.kill(older)
    cluster.run(20)
    assert not cluster.block_records

    del cluster.registered[older.id]
    assert cluster.run_until(cluster.agree, KILLED_S) is not None
    assert newer.is_up


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", [False, True], ids=["silent", "refused"])
@pytest.mark.parametrize("size", [3, 10])
def test_outbound_only_member_is_blocked(size, rejects, seed):
    cluster = settled(size, seed)
    victim = cluster.random.choice(cluster.members)
    others, former_id = [process for process in cluster.members if process is not victim], victim.id
    cluster.rejoins = False

    cluster.wall_in(victim, rejects=rejects)
    took = cluster.run_until(lambda: cluster.agree(others), 60)
    cluster.run(2)

    assert took is not None
    assert cluster.config.failure_detection.unreachable_s <= took <= UNREACHED_S
    assert blocked(cluster) == {former_id}
    assert f"no member can connect to its address {victim.address}" in victim.lost[0]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", thorough_after_first([3, 10]))
def test_mostly_reachable_member_stays(size, seed):
    cluster = settled(size, seed)

    cluster.network.reject(cluster.members[0], cluster.members[1])
    cluster.run(40)

    assert not cluster.block_records


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [3, 10])
def test_frozen_member_is_blocked_and_rejoins(size, seed):
    cluster = settled(size, seed)
    victim = cluster.random.choice(cluster.members)
    frozen_id = victim.id

    cluster.freeze(victim)
    others = [m for m in cluster.members if m is not victim]
    took = cluster.run_until(lambda: cluster.agree(others), 20)
    cluster.run(30 - took)
    cluster.resume(victim)
    back = cluster.run_until(lambda: all_back(cluster), 10)

    assert took <= FROZEN_S
    assert back is not None
    assert len(victim.lost) == 1
    assert frozen_id not in {m.id for m in cluster.members}
    assert blocked(cluster) == {frozen_id}


@pytest.mark.parametrize("seed", SEEDS)
def test_power_loss_is_treated_as_freeze(seed):
    cluster = settled(5, seed)

    cluster.kill(cluster.members[2], refuses=False)

    assert cluster.run_until(cluster.agree, FROZEN_S) is not None


@pytest.mark.parametrize("seed", SEEDS)
def test_short_pause_is_harmless(seed):
    cluster = settled(5, seed)
    ids = {m.id for m in cluster.members}

    for member in cluster.members:
        cluster.freeze(member)
        cluster.run(3.0)
        cluster.resume(member)
        cluster.run(2.0)

    assert not cluster.block_records
    assert {m.id for m in cluster.members} == ids
    assert cluster.run_until(cluster.agree, 2) is not None


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_paused_member_blames_no_peer(seed):
    cluster = settled(5, seed)
    slow = cluster.members[0]

    cluster.freeze(slow)
    cluster.run(20)
    cluster.resume(slow)
    cluster.run(10)

    assert {record.by for record in cluster.block_records if record.member_id != slow.id} <= {
        m.id for m in cluster.members
    }
    assert len(blocked(cluster)) == 1
    assert cluster.agree()


@pytest.mark.gate
@pytest.mark.parametrize("both", [True, False], ids=["both directions", "one direction"])
@pytest.mark.parametrize("seed", SEEDS)
def test_one_broken_link_evicts_no_member(seed, both: bool):
    cluster = settled(5, seed)

    cluster.cut(cluster.members[0], cluster.members[1], both=both)
    cluster.run(30)

    assert not cluster.block_records
    assert cluster.agree()


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", thorough_after_first([False, True]), ids=["silent", "refused"])
@pytest.mark.parametrize("sizes", [(1, 2), (2, 3), (1, 9)])
def test_majority_continues_and_minority_blocks_none(sizes, rejects, seed):
    cluster = settled(sum(sizes), seed)
    small, large = cluster.members[: sizes[0]], cluster.members[sizes[0] :]
    small_ids = {m.id for m in small}

    cluster.split(small, large, rejects=rejects)
    took = cluster.run_until(lambda: cluster.agree(large), 20)
    cluster.run(20)
    assert took <= FROZEN_S
    assert {record.where for record in cluster.block_records} <= {m.id for m in large}
    assert blocked(cluster) == small_ids

    cluster.heal()
    back = cluster.run_until(lambda: all_back(cluster), 10)
    assert back is not None
    assert not small_ids & {m.id for m in cluster.members}
    assert cluster.run_until(cluster.topology_consensus, 10 * cluster.config.gossip.interval_s) is not None


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", [False, True], ids=["silent", "refused"])
def test_oldest_member_breaks_tie(rejects, seed):
    cluster = SimulatedMembers(1, seed=seed)
    cluster.run(1)
    for _ in range(3):
        cluster.add()
    assert cluster.run_until(cluster.topology_consensus, 10) is not None
    old, young = cluster.members[:2], cluster.members[2:]

    cluster.split(old, young, rejects=rejects)
    cluster.run(20)

    assert blocked(cluster) == {m.id for m in young}
    assert cluster.agree(old)


@pytest.mark.parametrize("seed", SEEDS)
def test_total_partition_blocks_no_member(seed):
    cluster = settled(3, seed)
    cluster.run(2)
    for member in cluster.members:
        member.listed = (member.member,)  # all that a provider without a server knows

    first, second, third = cluster.members
    cluster.split([second], [first, third])
    cluster.run(0.5)
    cluster.split([first], [third])
    cluster.run(cluster.config.gossip.forget_after_s + 20)

    assert not cluster.block_records


@pytest.mark.parametrize("seed", SEEDS)
def test_crash_in_partition_is_detected_after_heal(seed):
    cluster = settled(3, seed)
    first, second, dead = cluster.members
    cluster.split([first], [second, dead])
    cluster.split([second], [dead])
    cluster.run(10)
    cluster.kill(dead)

    cluster.heal()
    took = cluster.run_until(cluster.agree, 20)

    assert took is not None
    assert took >= cluster.config.failure_detection.unreachable_s - cluster.config.gossip.interval_s
    assert blocked(cluster) == {dead.id}


@pytest.mark.parametrize("seed", SEEDS)
def test_short_partition_is_harmless(seed):
    cluster = settled(5, seed)

    for _ in range(3):
        cluster.split(cluster.members[:2], cluster.members[2:])
        cluster.run(2.5)
        cluster.heal()
        cluster.run(3)

    assert not cluster.block_records
    assert cluster.topology_consensus()


@pytest.mark.thorough
@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_tolerates_one_third_message_loss(seed):
    cluster = settled(10, seed)

    cluster.network.loss = 0.3
    cluster.run(40)
    assert not cluster.block_records

    victim = cluster.random.choice(cluster.members)
    cluster.kill(victim)
    assert cluster.run_until(cluster.agree, 2 * KILLED_S) is not None
    assert blocked(cluster) == {victim.id}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault", ["empty", "partial", "hangs"])
def test_incomplete_list_removes_no_member(fault, seed):
    cluster = settled(5, seed)
    cluster.run(2)  # until each member has several heartbeats of every other
    before = len(cluster.views)

    for member in cluster.members:
        everybody = tuple(cluster.registered.values())
        if fault == "empty":
            member.listed = ()
        elif fault == "partial":
            member.listed = tuple(cluster.random.sample(everybody, 2))
        else:
            member.list_hangs = True
    cluster.run(30)

    assert not cluster.block_records
    assert cluster.agree()
    assert cluster.views[before:] == []


@pytest.mark.thorough
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [5, 40])
def test_unlisted_member_survives_short_faults(size, seed):
    cluster = settled(size, seed)
    cluster.run(2)
    for member in cluster.members:
        member.listed = ()
    before = len(cluster.views)

    cluster.network.loss = 0.05
    for member in cluster.members[:3]:
        cluster.freeze(member)
        cluster.run(0.9)
        cluster.resume(member)
        cluster.run(1)

    assert not cluster.block_records
    assert cluster.views[before:] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_one_peer_reveals_all_members(seed):
    cluster = settled(5, seed)
    for member in cluster.members:
        member.list_hangs = True

    new = cluster.add(joined=False)
    new.listed = (cluster.members[0].member,)

    assert cluster.run_until(cluster.agree, 10) is not None
    assert len(new.view) == 6


@pytest.mark.parametrize("seed", SEEDS)
def test_stale_list_keeps_no_dead_member(seed):
    cluster = settled(5, seed)
    victim = cluster.members[1]
    stale = tuple(cluster.registered.values())
    for member in cluster.members:
        member.listed = stale

    cluster.kill(victim)

    assert cluster.run_until(cluster.agree, KILLED_S) is not None
    cluster.run(30)
    assert cluster.agree()


@pytest.mark.parametrize("seed", SEEDS)
def test_delisted_silent_member_is_not_awaited(seed):
    cluster = SimulatedMembers(1, seed=seed)
    cluster.run(1)
    cluster.add()
    assert cluster.run_until(cluster.topology_consensus, 10) is not None
    victim = cluster.members[0]  # the older one: the other alone may not judge it

    cluster.kill(victim, refuses=False)
    cluster.run(10)
    assert not cluster.block_records
    del cluster.registered[victim.id]

    assert cluster.run_until(cluster.agree, 2) is not None


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_clocks_may_jump(seed):
    cluster = settled(5, seed)

    for member in cluster.members:
        member.wall_offset_s = cluster.random.choice([-86_400.0, 3600.0, 10 * 365 * 86_400.0])
        cluster.run(5)
    assert not cluster.block_records

    victim = cluster.members[0]
    cluster.kill(victim)
    assert cluster.run_until(cluster.agree, KILLED_S) is not None
    cluster.run(10)
    assert cluster.agree()


@pytest.mark.parametrize("seed", SEEDS)
def test_newer_member_wins_shared_address(seed):
    cluster = settled(3, seed)
    first = cluster.members[2]

    cluster.run(1)
    second = cluster.add(address=first.address)
    cluster.kill(first)  # it is not reached at its address any more, whatever it does
    took = cluster.run_until(cluster.agree, 5)

    assert took is not None
    assert second.id in {m.id for m in cluster.members[0].view.members}
    assert first.id not in {m.id for m in cluster.members[0].view.members}


@pytest.mark.parametrize("seed", SEEDS)
def test_shared_address_does_not_flap(seed):
    cluster = settled(3, seed)
    *others, first = cluster.members
    cluster.run(1)

    second = cluster.add(address=first.address)
    rest = [*others, second]
    assert cluster.run_until(lambda: cluster.agree(rest), 5) is not None
    changes = len(cluster.views)
    cluster.run(20)

    assert cluster.agree(rest)
    assert len(cluster.views) == changes
    assert not cluster.block_records


@pytest.mark.parametrize("seed", SEEDS)
def test_fast_restart_is_new_member(seed):
    cluster = settled(5, seed)
    process = cluster.members[3]
    old_id = process.id

    cluster.kill(process)
    cluster.run(0.1)
    cluster.restart(process)
    took = cluster.run_until(cluster.agree, 10)

    assert took is not None
    assert process.id != old_id
    assert not process.lost
    assert blocked(cluster) <= {old_id}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_leaver_is_removed_without_block(seed):
    cluster = settled(10, seed)
    leaving = cluster.members[4]

    cluster.leave(leaving)
    rest = [m for m in cluster.members if m is not leaving]
    took = cluster.run_until(lambda: cluster.agree(rest), 5)
    cluster.run(20)

    assert took <= cluster.config.gossip.interval_s
    assert not cluster.block_records
    assert cluster.agree()


def test_leaver_with_large_values_is_removed():
    config = ClusterConfig.for_lan()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=16 * 1024))
    cluster = settled(3, 1, config=config)
    leaving, *rest = cluster.members
    values = {f"key{n}": n for n in range(500)}  # the simulation counts 100 bytes for each
    cluster._do(leaving, leaving.machine.publish(values, cluster.now))
    cluster.run(5)

    cluster.leave(leaving)
    cluster.kill(leaving)

    assert cluster.run_until(lambda: cluster.agree(rest), config.gossip.interval_s) is not None


@pytest.mark.gate
@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_members_converge_after_faults(seed):
    """
    Goal: no member is blocked to which nothing ever happened, and ten rounds after all faults the members agree.
    Method: seven members; every second or so one of eight faults begins or ends, for a virtual minute.
    """
    cluster = settled(7, seed)
    choose = cluster.random
    hurt: set[str] = set()
    """Who was killed, frozen, or at the end of a cut."""

    for _ in range(50):
        process = choose.choice(cluster.members)
        match choose.randrange(8):
            case 0 if process.is_up and len(cluster.up()) > 3:
                hurt.add(process.id)
                cluster.kill(process, refuses=choose.random() < 0.5)
            case 1 if not process.is_up and not process.answers_refusal:
                cluster.restart(process)
            case 2 if process.is_up:
                hurt.add(process.id)
                cluster.freeze(process)
            case 3:
                cluster.resume(process)
            case 4:
                other = choose.choice(cluster.members)
                hurt |= {process.id, other.id}
                cluster.cut(process, other, both=choose.random() < 0.5)
            case 5:
                cluster.heal()
            case 6:
                cluster.network.loss = choose.choice([0.0, 0.3])
            case _:
                process.listed = choose.choice([None, (), tuple(cluster.registered.values())])
        cluster.run(choose.random() * 2)

    cluster.heal()
    cluster.network.loss = 0.0
    for process in cluster.members:
        cluster.resume(process)
        process.listed = None
    for process in cluster.members:
        if not process.is_up:
            cluster.restart(process)

    assert cluster.run_until(cluster.topology_consensus, 10 * cluster.config.gossip.interval_s) is not None
    assert blocked(cluster) <= hurt


@pytest.mark.parametrize("seed", SEEDS)
def test_other_cluster_is_rejected(seed):
    cluster = settled(2, seed)
    machine = cluster.members[0].machine

    reply, steps = machine.on_request(GossipRequest("other", "x.1"), cluster.now)

    assert reply.refused == f"{machine.my_id} belongs to cluster 'sim', x.1 to 'other'"
    assert steps == []


@pytest.mark.slow
@pytest.mark.parametrize("limit", [16 * 1024])
def test_oversized_values_propagate(limit):
    config = ClusterConfig.for_lan()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=limit, max_send=3))
    cluster = settled(10, 1, config=config)

    for member in cluster.members:
        values = {f"key{n}": n for n in range(500)}  # the simulation counts 100 bytes for each
        cluster._do(member, member.machine.publish(values, cluster.now))
    took = cluster.run_until(
        lambda: all(
            len(m.machine.state[o.id].entries) >= 500 for m in cluster.members for o in cluster.members
        ), 60,
    )  # fmt: skip

    assert took is not None


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("listed_s", [0.0, 1.0, 3.0])
def test_delisted_frozen_member_is_blocked(listed_s, seed):
    """Goal: failure detection does not depend on how long the provider lists a silent member.

    Method: the member's row expires before, while and after it is suspected.
    """
    cluster = settled(5, seed)
    cluster.run(2)
    victim = cluster.random.choice(cluster.members)
    frozen_id = victim.id

    cluster.freeze(victim)
    cluster.run(listed_s)
    del cluster.registered[frozen_id]
    others = [m for m in cluster.members if m is not victim]
    took = cluster.run_until(lambda: all(frozen_id in m.machine.block_list.ids for m in others), 10)

    assert took is not None
    assert took + listed_s <= FROZEN_S + 1
    assert not any(frozen_id in m.machine.state for m in others), "nobody counts what it said last"
    cluster.resume(victim)
    assert cluster.run_until(lambda: all_back(cluster), 10) is not None
    assert blocked(cluster) == {frozen_id}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("listed_s", "apart_s"), [(0.0, 0.0), (4.0, 0.4)])
def test_minority_blocks_no_delisted_member(listed_s, apart_s, seed):
    cluster = settled(5, seed)
    cluster.run(2)
    small, large = cluster.members[:2], cluster.members[2:]

    cluster.split(small, large)
    cluster.run(listed_s)
    for one in large:
        del cluster.registered[one.id]
        cluster.run(apart_s)
    cluster.run(20)

    assert {record.where for record in cluster.block_records} <= {m.id for m in large}
