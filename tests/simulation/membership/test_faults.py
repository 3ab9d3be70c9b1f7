"""
The real membership protocol under simulated member and network faults.

The ID of a failing test contains its seed, which replays the same run.
"""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from dbgrains.config import ClusterConfig
from dbgrains.membership.protocol import GossipRequest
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
    """A cluster in which all know each other."""
    world = SimulatedMembers(size, seed=seed, **options)
    assert world.run_until(world.topology_consensus, 10) is not None
    return world


def all_back(world: SimulatedMembers) -> bool:
    """Whether every process runs, and all see exactly each other."""
    return len(world.up()) == len(world.members) and world.agree()


def blocked(world: SimulatedMembers) -> set[str]:
    return {record.member_id for record in world.block_records}


@pytest.mark.parametrize("size", [1, 2, 3, 10, 50])
def test_concurrent_starters_agree_on_topology(size):
    world = SimulatedMembers(size, seed=size)

    took = world.run_until(world.topology_consensus, 10)

    rounds = took / world.config.gossip.interval_s
    assert rounds <= 2 + math.log(size, 2)
    assert len({m.view.hash for m in world.members}) == 1


def test_expired_block_is_not_revived():
    config = ClusterConfig.for_lan()
    config = replace(config, failure_detection=replace(config.failure_detection, block_expiry_s=30.0))
    world = settled(5, 1, config=config)
    victim = world.members[0]

    world.kill(victim)
    assert world.run_until(world.agree, KILLED_S) is not None
    world.run(20)
    assert all(victim.id in m.machine.block_list.blocks for m in world.up())
    del world.registered[victim.id]
    world.run(40)

    assert not any(victim.id in m.machine.block_list.blocks for m in world.up())
    assert world.agree()


def test_unblock_propagates():
    world = settled(5, 1)
    stranger = "x.0000000001AAAAAAAAAAAAAAAA"

    world._do(world.members[0], world.members[0].machine.block(stranger, "by hand", world.now, 0.0))
    assert world.run_until(lambda: all(m.machine.block_list.blocks[stranger].blocked for m in world.up() if
                                       stranger in m.machine.block_list.blocks) and
                           all(stranger in m.machine.block_list.blocks for m in world.up()), 5) is not None  # fmt: skip
    world._do(world.members[3], world.members[3].machine.clear(stranger, world.now, 0.0))

    assert (
        world.run_until(lambda: not any(m.machine.block_list.blocks[stranger].blocked for m in world.up()), 5)
        is not None
    )


@pytest.mark.thorough
def test_300_members_agree_in_ten_rounds():
    world = SimulatedMembers(300, seed=1)

    took = world.run_until(world.topology_consensus, 10)

    assert took is not None
    assert took / world.config.gossip.interval_s <= 10


@pytest.mark.parametrize("seed", SEEDS)
def test_healthy_members_are_never_suspected(seed):
    world = settled(10, seed)

    world.run(40)

    assert not world.block_records
    assert all(m.machine.health.score == 0 for m in world.members)
    assert world.topology_consensus()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [2, 3, 10])
def test_killed_member_is_blocked_in_time(size, seed):
    world = settled(size, seed)
    candidates = world.members if size > 2 else [max(world.members, key=lambda process: by_age(process.id))]
    victim = world.random.choice(candidates)

    world.kill(victim)
    took = world.run_until(world.agree, 20)

    assert took is not None
    assert took <= KILLED_S
    assert blocked(world) == {victim.id}


@pytest.mark.parametrize("seed", SEEDS)
def test_provider_removes_older_of_two_members(seed):
    """A firewall that rejects connections looks the same, and then each of the two would end the other one."""
    world = settled(2, seed)
    older, newer = sorted(world.members, key=lambda process: by_age(process.id))

    world.kill(older)
    world.run(20)
    assert not world.block_records

    del world.registered[older.id]
    assert world.run_until(world.agree, KILLED_S) is not None
    assert newer.is_up


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", [False, True], ids=["silent", "refused"])
@pytest.mark.parametrize("size", [3, 10])
def test_outbound_only_member_is_blocked(size, rejects, seed):
    world = settled(size, seed)
    victim = world.random.choice(world.members)
    others, former_id = [process for process in world.members if process is not victim], victim.id
    world.rejoins = False

    world.wall_in(victim, rejects=rejects)
    took = world.run_until(lambda: world.agree(others), 60)
    world.run(2)

    assert took is not None
    assert world.config.failure_detection.unreachable_s <= took <= UNREACHED_S
    assert blocked(world) == {former_id}
    assert f"no member can connect to its address {victim.address}" in victim.lost[0]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", thorough_after_first([3, 10]))
def test_mostly_reachable_member_stays(size, seed):
    world = settled(size, seed)

    world.network.reject(world.members[0], world.members[1])
    world.run(40)

    assert not world.block_records


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [3, 10])
def test_frozen_member_is_blocked_and_rejoins(size, seed):
    world = settled(size, seed)
    victim = world.random.choice(world.members)
    frozen_id = victim.id

    world.freeze(victim)
    others = [m for m in world.members if m is not victim]
    took = world.run_until(lambda: world.agree(others), 20)
    world.run(30 - took)
    world.resume(victim)
    back = world.run_until(lambda: all_back(world), 10)

    assert took <= FROZEN_S
    assert back is not None
    assert len(victim.lost) == 1
    assert frozen_id not in {m.id for m in world.members}
    assert blocked(world) == {frozen_id}


@pytest.mark.parametrize("seed", SEEDS)
def test_power_loss_is_treated_as_freeze(seed):
    world = settled(5, seed)

    world.kill(world.members[2], refuses=False)

    assert world.run_until(world.agree, FROZEN_S) is not None


@pytest.mark.parametrize("seed", SEEDS)
def test_short_pause_is_harmless(seed):
    world = settled(5, seed)
    ids = {m.id for m in world.members}

    for member in world.members:
        world.freeze(member)
        world.run(3.0)
        world.resume(member)
        world.run(2.0)

    assert not world.block_records
    assert {m.id for m in world.members} == ids
    assert world.run_until(world.agree, 2) is not None


@pytest.mark.parametrize("seed", SEEDS)
def test_paused_member_blames_no_peer(seed):
    world = settled(5, seed)
    slow = world.members[0]

    world.freeze(slow)
    world.run(20)
    world.resume(slow)
    world.run(10)

    assert {record.by for record in world.block_records if record.member_id != slow.id} <= {m.id for m in world.members}
    assert len(blocked(world)) == 1
    assert world.agree()


@pytest.mark.parametrize("both", [True, False], ids=["both directions", "one direction"])
@pytest.mark.parametrize("seed", SEEDS)
def test_one_broken_link_evicts_no_member(seed, both: bool):
    world = settled(5, seed)

    world.cut(world.members[0], world.members[1], both=both)
    world.run(30)

    assert not world.block_records
    assert world.agree()


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", thorough_after_first([False, True]), ids=["silent", "refused"])
@pytest.mark.parametrize("sizes", [(1, 2), (2, 3), (1, 9)])
def test_majority_continues_and_minority_blocks_none(sizes, rejects, seed):
    world = settled(sum(sizes), seed)
    small, large = world.members[: sizes[0]], world.members[sizes[0] :]
    small_ids = {m.id for m in small}

    world.split(small, large, rejects=rejects)
    took = world.run_until(lambda: world.agree(large), 20)
    world.run(20)
    assert took <= FROZEN_S
    assert {record.where for record in world.block_records} <= {m.id for m in large}
    assert blocked(world) == small_ids

    world.heal()
    back = world.run_until(lambda: all_back(world), 10)
    assert back is not None
    assert not small_ids & {m.id for m in world.members}
    assert world.run_until(world.topology_consensus, 10 * world.config.gossip.interval_s) is not None


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("rejects", [False, True], ids=["silent", "refused"])
def test_oldest_member_breaks_tie(rejects, seed):
    world = SimulatedMembers(1, seed=seed)
    world.run(1)
    for _ in range(3):
        world.add()
    assert world.run_until(world.topology_consensus, 10) is not None
    old, young = world.members[:2], world.members[2:]

    world.split(old, young, rejects=rejects)
    world.run(20)

    assert blocked(world) == {m.id for m in young}
    assert world.agree(old)


@pytest.mark.parametrize("seed", SEEDS)
def test_total_partition_blocks_no_member(seed):
    world = settled(3, seed)
    world.run(2)
    for member in world.members:
        member.listed = (member.member,)  # all that a provider without a server knows

    first, second, third = world.members
    world.split([second], [first, third])
    world.run(0.5)
    world.split([first], [third])
    world.run(world.config.gossip.forget_after_s + 20)

    assert not world.block_records


@pytest.mark.parametrize("seed", SEEDS)
def test_crash_in_partition_is_detected_after_heal(seed):
    world = settled(3, seed)
    first, second, dead = world.members
    world.split([first], [second, dead])
    world.split([second], [dead])
    world.run(10)
    world.kill(dead)

    world.heal()
    took = world.run_until(world.agree, 20)

    assert took is not None
    assert took >= world.config.failure_detection.unreachable_s - world.config.gossip.interval_s
    assert blocked(world) == {dead.id}


@pytest.mark.parametrize("seed", SEEDS)
def test_short_partition_is_harmless(seed):
    world = settled(5, seed)

    for _ in range(3):
        world.split(world.members[:2], world.members[2:])
        world.run(2.5)
        world.heal()
        world.run(3)

    assert not world.block_records
    assert world.topology_consensus()


@pytest.mark.thorough
@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_tolerates_one_third_message_loss(seed):
    world = settled(10, seed)

    world.network.loss = 0.3
    world.run(40)
    assert not world.block_records

    victim = world.random.choice(world.members)
    world.kill(victim)
    assert world.run_until(world.agree, 2 * KILLED_S) is not None
    assert blocked(world) == {victim.id}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("fault", ["empty", "partial", "hangs"])
def test_incomplete_list_removes_no_member(fault, seed):
    world = settled(5, seed)
    world.run(2)  # until all have heard of all more than once
    before = len(world.views)

    for member in world.members:
        everybody = tuple(world.registered.values())
        if fault == "empty":
            member.listed = ()
        elif fault == "partial":
            member.listed = tuple(world.random.sample(everybody, 2))
        else:
            member.list_hangs = True
    world.run(30)

    assert not world.block_records
    assert world.agree()
    assert world.views[before:] == []


@pytest.mark.thorough
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("size", [5, 40])
def test_unlisted_member_survives_short_faults(size, seed):
    world = settled(size, seed)
    world.run(2)
    for member in world.members:
        member.listed = ()
    before = len(world.views)

    world.network.loss = 0.05
    for member in world.members[:3]:
        world.freeze(member)
        world.run(0.9)
        world.resume(member)
        world.run(1)

    assert not world.block_records
    assert world.views[before:] == []


@pytest.mark.parametrize("seed", SEEDS)
def test_one_peer_reveals_all_members(seed):
    world = settled(5, seed)
    for member in world.members:
        member.list_hangs = True

    new = world.add(joined=False)
    new.listed = (world.members[0].member,)

    assert world.run_until(world.agree, 10) is not None
    assert len(new.view) == 6


@pytest.mark.parametrize("seed", SEEDS)
def test_stale_list_keeps_no_dead_member(seed):
    world = settled(5, seed)
    victim = world.members[1]
    stale = tuple(world.registered.values())
    for member in world.members:
        member.listed = stale

    world.kill(victim)

    assert world.run_until(world.agree, KILLED_S) is not None
    world.run(30)
    assert world.agree()


@pytest.mark.parametrize("seed", SEEDS)
def test_delisted_silent_member_is_not_awaited(seed):
    world = SimulatedMembers(1, seed=seed)
    world.run(1)
    world.add()
    assert world.run_until(world.topology_consensus, 10) is not None
    victim = world.members[0]  # the older one: the other alone may not judge it

    world.kill(victim, refuses=False)
    world.run(10)
    assert not world.block_records
    del world.registered[victim.id]

    assert world.run_until(world.agree, 2) is not None


@pytest.mark.parametrize("seed", SEEDS)
def test_clocks_may_jump(seed):
    world = settled(5, seed)

    for member in world.members:
        member.wall_offset_s = world.random.choice([-86_400.0, 3600.0, 10 * 365 * 86_400.0])
        world.run(5)
    assert not world.block_records

    victim = world.members[0]
    world.kill(victim)
    assert world.run_until(world.agree, KILLED_S) is not None
    world.run(10)
    assert world.agree()


@pytest.mark.parametrize("seed", SEEDS)
def test_newer_member_wins_shared_address(seed):
    world = settled(3, seed)
    first = world.members[2]

    world.run(1)
    second = world.add(address=first.address)
    world.kill(first)  # it is not reached at its address any more, whatever it does
    took = world.run_until(world.agree, 5)

    assert took is not None
    assert second.id in {m.id for m in world.members[0].view.members}
    assert first.id not in {m.id for m in world.members[0].view.members}


@pytest.mark.parametrize("seed", SEEDS)
def test_shared_address_does_not_flap(seed):
    world = settled(3, seed)
    *others, first = world.members
    world.run(1)

    second = world.add(address=first.address)
    rest = [*others, second]
    assert world.run_until(lambda: world.agree(rest), 5) is not None
    changes = len(world.views)
    world.run(20)

    assert world.agree(rest)
    assert len(world.views) == changes
    assert not world.block_records


@pytest.mark.parametrize("seed", SEEDS)
def test_fast_restart_is_new_member(seed):
    world = settled(5, seed)
    process = world.members[3]
    old_id = process.id

    world.kill(process)
    world.run(0.1)
    world.restart(process)
    took = world.run_until(world.agree, 10)

    assert took is not None
    assert process.id != old_id
    assert not process.lost
    assert blocked(world) <= {old_id}


@pytest.mark.parametrize("seed", SEEDS)
def test_leaver_is_removed_without_block(seed):
    world = settled(10, seed)
    leaving = world.members[4]

    world.leave(leaving)
    rest = [m for m in world.members if m is not leaving]
    took = world.run_until(lambda: world.agree(rest), 5)
    world.run(20)

    assert took <= world.config.gossip.interval_s
    assert not world.block_records
    assert world.agree()


def test_leaver_with_large_values_is_removed():
    config = ClusterConfig.for_lan()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=16 * 1024))
    world = settled(3, 1, config=config)
    leaving, *rest = world.members
    values = {f"key{n}": n for n in range(500)}  # the simulation counts 100 bytes for each
    world._do(leaving, leaving.machine.publish(values, world.now))
    world.run(5)

    world.leave(leaving)
    world.kill(leaving)

    assert world.run_until(lambda: world.agree(rest), config.gossip.interval_s) is not None


@pytest.mark.parametrize("seed", thorough_after_first(range(4)))
def test_members_converge_after_faults(seed):
    """
    Goal: no member is blocked to which nothing ever happened, and ten rounds after all faults the members agree.
    Method: seven members; every second or so one of eight faults begins or ends, for a virtual minute.
    """
    world = settled(7, seed)
    choose = world.random
    hurt: set[str] = set()
    """Who was killed, frozen, or at the end of a cut."""

    for _ in range(50):
        process = choose.choice(world.members)
        match choose.randrange(8):
            case 0 if process.is_up and len(world.up()) > 3:
                hurt.add(process.id)
                world.kill(process, refuses=choose.random() < 0.5)
            case 1 if not process.is_up and not process.answers_refusal:
                world.restart(process)
            case 2 if process.is_up:
                hurt.add(process.id)
                world.freeze(process)
            case 3:
                world.resume(process)
            case 4:
                other = choose.choice(world.members)
                hurt |= {process.id, other.id}
                world.cut(process, other, both=choose.random() < 0.5)
            case 5:
                world.heal()
            case 6:
                world.network.loss = choose.choice([0.0, 0.3])
            case _:
                process.listed = choose.choice([None, (), tuple(world.registered.values())])
        world.run(choose.random() * 2)

    world.heal()
    world.network.loss = 0.0
    for process in world.members:
        world.resume(process)
        process.listed = None
    for process in world.members:
        if not process.is_up:
            world.restart(process)

    assert world.run_until(world.topology_consensus, 10 * world.config.gossip.interval_s) is not None
    assert blocked(world) <= hurt


@pytest.mark.parametrize("seed", SEEDS)
def test_other_cluster_is_rejected(seed):
    world = settled(2, seed)
    machine = world.members[0].machine

    reply, steps = machine.on_request(GossipRequest("other", "x.1"), world.now)

    assert reply.refused == f"{machine.my_id} belongs to cluster 'sim', x.1 to 'other'"
    assert steps == []


@pytest.mark.parametrize("limit", [16 * 1024])
def test_oversized_values_propagate(limit):
    config = ClusterConfig.for_lan()
    config = replace(config, gossip=replace(config.gossip, message_bytes_max=limit, max_send=3))
    world = settled(10, 1, config=config)

    for member in world.members:
        values = {f"key{n}": n for n in range(500)}  # the simulation counts 100 bytes for each
        world._do(member, member.machine.publish(values, world.now))
    took = world.run_until(
        lambda: all(
            len(m.machine.state[o.id].entries) >= 500 for m in world.members for o in world.members
        ), 60,
    )  # fmt: skip

    assert took is not None


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("listed_s", [0.0, 1.0, 3.0])
def test_delisted_frozen_member_is_blocked(listed_s, seed):
    """
    Goal: how long a provider lists a silent member changes nothing about whether the others judge it.
    Method: its row runs out before, while and after it is suspected.
    """
    world = settled(5, seed)
    world.run(2)
    victim = world.random.choice(world.members)
    frozen_id = victim.id

    world.freeze(victim)
    world.run(listed_s)
    del world.registered[frozen_id]
    others = [m for m in world.members if m is not victim]
    took = world.run_until(lambda: all(frozen_id in m.machine.block_list.ids for m in others), 10)

    assert took is not None
    assert took + listed_s <= FROZEN_S + 1
    assert not any(frozen_id in m.machine.state for m in others), "nobody counts what it said last"
    world.resume(victim)
    assert world.run_until(lambda: all_back(world), 10) is not None
    assert blocked(world) == {frozen_id}


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("listed_s", "apart_s"), [(0.0, 0.0), (4.0, 0.4)])
def test_minority_blocks_no_delisted_member(listed_s, apart_s, seed):
    world = settled(5, seed)
    world.run(2)
    small, large = world.members[:2], world.members[2:]

    world.split(small, large)
    world.run(listed_s)
    for one in large:
        del world.registered[one.id]
        world.run(apart_s)
    world.run(20)

    assert {record.where for record in world.block_records} <= {m.id for m in large}
