"""Members that return after being silent, partitioned or blocked, in virtual time."""

import asyncio
from dataclasses import replace
from itertools import combinations

import pytest

from dbgrains import ClusterConfig, GossipKeys, MemberHeartbeat, RemoteConfig
from dbgrains.core.membership.member_list import SUSPICION_S
from dbgrains.testing.simulation.membership import SimulatedRegistry
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.redis_members import RedisRegistry, open_list
from tests.simulation.support.scenarios import KIND, LEASE, STAGE, Act
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members

SEEDS = thorough_after_first(range(3))


async def trio(sim: Simulation) -> list[SimulatedMember]:
    """Three members that have discovered each other, on a database that grants activations."""
    members = await start_members(sim, "abc")
    await sim.until(lambda: all(len(one.cluster.member_list.members) == 3 for one in members))
    return members


async def call_all(*members: SimulatedMember) -> None:
    """Each member calls new grains on every member."""
    names = [f"{members[0].sim.now:.3f}/{number}" for number in range(20)]
    for caller in members:
        answers = [caller.request(name, KIND, Act(), timeout=1.0) for name in names]
        assert all(await asyncio.gather(*answers))
    assert all(member.active(KIND) for member in members)


def unreachable_from(member: SimulatedMember) -> set[str]:
    """The names of the machines that a member reports as unreachable."""
    return {member_id.partition(".")[0] for member_id in member.cluster.member_list.unreachable}


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_member_tracks_unreachable_peers(seed: int):
    async def scenario(sim: Simulation) -> None:
        a, b, c = await trio(sim)
        assert not any(unreachable_from(one) for one in (a, b, c))

        sim.network.cut("a", "b")
        await sim.until(lambda: (unreachable_from(a), unreachable_from(b)) == ({"b"}, {"a"}), 5)
        await sim.sleep(5)
        assert [unreachable_from(one) for one in (a, b, c)] == [{"b"}, {"a"}, set()]

        sim.network.heal("a", "b")
        await sim.until(lambda: not unreachable_from(a) and not unreachable_from(b), 5)

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.parametrize("seed", SEEDS)
def test_isolated_member_reaches_no_peer(seed: int):
    async def scenario(sim: Simulation) -> None:
        a, *_ = await trio(sim)

        sim.network.cut("a")

        await sim.until(lambda: unreachable_from(a) == {"b", "c"}, 5)

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("expiry_s", [1.0, 60.0])
@pytest.mark.parametrize("seed", SEEDS)
def test_rejoined_member_calls_and_is_called(seed: int, expiry_s: float):
    stage = replace(STAGE, registry=lambda timeline: SimulatedRegistry(timeline, expiry_s=expiry_s))

    async def scenario(sim: Simulation) -> None:
        members = a, b, _ = await trio(sim)
        await call_all(*members)
        await sim.sleep(2)  # until gossip has converged
        before = a.id

        a.pause(15)
        await sim.until(lambda: before in b.cluster.block_list)
        assert not a.process.is_running
        await sim.until(lambda: a.is_running and a.id != before)
        await sim.until(lambda: all(len(one.cluster.member_list.members) == 3 for one in members), 3)

        await sim.sleep(LEASE.ttl_s)
        await call_all(*members)

    with quiet():
        Simulation(stage, seed=seed).run(scenario)


@pytest.mark.parametrize("seed", SEEDS)
def test_relisted_member_is_called(seed: int):
    """Goal: a member that dropped out of the list and lost its links is treated normally when it returns.

    Method: the older of two members is paused. The other may not declare it dead, so only the list reports it gone. Its
    database row is not swept during the pause, or it would return under another id.
    """
    stage = replace(STAGE, config=replace(STAGE.config, lease=replace(LEASE, sweep_grace_s=60.0)))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        a, b = members = [await sim.add_member(name) for name in "ab"]
        await call_all(*members)
        before = a.id

        a.pause(10)
        await sim.until(lambda: before not in b.cluster.member_list.topology)
        await sim.until(lambda: a.process.is_running and before in b.cluster.member_list.topology)

        for number in range(12):
            assert await b.request(str(number), KIND, Act(), timeout=3.0)

    with quiet():
        Simulation(stage, seed=seed).run(scenario)


@pytest.mark.slow
def test_member_with_stale_list_keeps_grains():
    async def scenario(sim: Simulation) -> None:
        open_list(sim)
        members = a, b, _ = await trio(sim)
        await call_all(*members)
        before, registry = a.id, sim.registry
        assert isinstance(registry, RedisRegistry)

        registry.missed.add("a")
        await sim.sleep(12 * LEASE.ttl_s)
        registry.missed.clear()
        await sim.sleep(LEASE.ttl_s)

        assert a.id == before
        assert before in b.cluster.member_list.topology

    with quiet():
        Simulation(replace(STAGE, registry=RedisRegistry)).run(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_old_suspicion_blocks_no_healthy_member(seed: int):
    """Goal: no member is blocked because of an outdated suspicion.

    Method: one of three members is delisted and cut off for a while, but not blocked. Then another leaves gracefully,
    so that a single vote is enough.
    """

    async def scenario(sim: Simulation) -> None:
        a, b, c = await trio(sim)
        before = a.id

        sim.registry.evict("a")
        for one in (b, c):
            one.cluster.remote.forget_member(a.id, "it has left the cluster")
        sim.registry.evicted.clear()
        await c.leave()
        await sim.sleep(10)

        assert a.id == before
        assert before not in b.cluster.block_list
        await call_all(a, b)

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_mutually_blocked_halves_merge(seed: int):
    """Goal: two sides that block each other, each unaware of the other's block, don't stay split for a day.

    Method: two pairs block each other explicitly, as after refused connections, for which no majority is needed.
    """

    async def block(one: SimulatedMember, *others: str) -> None:
        for member_id in others:
            one.cluster.block_list.block(member_id, "its port refuses connections")

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        members = a, b, c, d = [await sim.add_member(name) for name in "abcd"]
        await sim.until(lambda: all(len(one.cluster.member_list.members) == 4 for one in members))

        for one, other in ((a, c), (a, d), (b, c), (b, d)):
            sim.network.cut(one.name, other.name)
        former = [one.id for one in members]
        await a.process.run(block(a, *former[2:]))
        await c.process.run(block(c, *former[:2]))
        await sim.sleep(0.5)
        sim.network.heal_everything()

        await sim.until(lambda: all(one.is_running and one.id not in former for one in members), 10)
        await sim.until(lambda: all(len(one.cluster.member_list.members) == 4 for one in members), 5)
        await sim.sleep(SUSPICION_S)  # for so long, nothing new is placed where a connection broke
        await call_all(*members)

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_paused_client_resumes_calls(seed: int):
    async def scenario(sim: Simulation) -> None:
        await trio(sim)
        client = await sim.add_client("client")
        assert await client.request("x", KIND, Act())

        client.process.pause(20)
        await sim.sleep(20.5)

        assert await client.request("x", KIND, Act(), timeout=1.0)
        assert not client.cluster.member_list.unreachable

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.gate
@pytest.mark.parametrize("seed", SEEDS)
def test_fast_restart_is_counted_once(seed: int):
    async def scenario(sim: Simulation) -> None:
        a, b, c = await trio(sim)
        await call_all(a, b, c)
        await sim.sleep(2)
        address = a.cluster.member.address

        a.crash()
        again = await sim.add_member("a")
        assert again.cluster.member.address == address
        await sim.until(lambda: again.id in b.cluster.member_list.topology and len(b.cluster.member_list.members) == 3)

        await sim.sleep(LEASE.ttl_s)
        await call_all(again, b, c)
        heartbeats = await b.process.run(b.cluster.gossip.get_state(MemberHeartbeat, GossipKeys.HEARTBEAT))
        assert set(heartbeats) == {again.id, b.id, c.id}

    with quiet():
        Simulation(STAGE, seed=seed).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
def test_network_recovery_blocks_no_member(seed: int):
    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "abcde")
        ids = {member.id for member in members}
        await sim.sleep(2)  # until gossip has converged
        for one, other in combinations("abcde", 2):
            sim.network.cut(one, other)
        await sim.sleep(15)

        sim.network.heal_everything()
        await sim.sleep(7)

        for member in members:
            assert {one.id for one in member.cluster.members} == ids

    with quiet():
        Simulation(replace(STAGE, config=ClusterConfig(), links=RemoteConfig()), seed=seed).run(scenario)
