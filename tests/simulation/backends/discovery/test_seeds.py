"""A cluster with seed addresses reunites after a partition of any length, and after its seed restarts."""

import asyncio
from dataclasses import replace

import pytest

from dbgrains import ConsistentHashIdentityLookup, HandshakeError, LeaseConfig, PartitionIdentityLookup, SeedProvider
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.scenarios import ACT, KIND, LEASE, STAGE, Tell
from tests.simulation.support.seed_provider import CONFIG, SEEDED, Seeds
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members

pytestmark = pytest.mark.slow

FORGOTTEN_S = 15.0
"""Cut off for so long, the members have forgotten each other."""


@pytest.mark.parametrize(
    ("cut_off", "for_s", "gone", "replaced"),
    thorough_after_first([
        ("a", FORGOTTEN_S, "", ""),
        ("ab", FORGOTTEN_S, "", ""),
        ("b", 5.0, "", "ac"),
        ("b", FORGOTTEN_S, "a", ""),
        ("bc", FORGOTTEN_S, "a", ""),
    ]),
    ids=[
        "the seed", "some with the seed", "one, while the others are replaced", "one, and the seed is gone",
        "some, and the seed is gone",
    ],
)  # fmt: skip
def test_partition_heals(cut_off: str, for_s: float, gone: str, replaced: str):
    names = "abc" if len(cut_off + gone) == 1 else "abcde"

    async def scenario(sim: Simulation) -> None:
        def agree(*names: str) -> bool:
            return all(len(sim.member(name).cluster.member_list.members) == len(names) for name in names)

        for name in names:
            await sim.add_member(name)
        await sim.until(lambda: agree(*names))
        await sim.sleep(2)  # until gossip has converged
        for name in gone:
            sim.member(name).crash()
        rest = [name for name in names if name not in gone]
        await sim.until(lambda: agree(*rest))

        others = [name for name in rest if name not in cut_off]
        for one in cut_off:
            for other in others:
                sim.network.cut(one, other)
        await sim.sleep(for_s)
        for name in replaced:
            await sim.member(name).leave()
            await sim.add_member(name)
            await sim.sleep(1)
        assert agree(*cut_off)
        assert agree(*others)
        sim.network.heal_everything()

        await sim.until(lambda: agree(*rest), 10)

    with quiet():
        Simulation(SEEDED).run(scenario)


@pytest.mark.parametrize("lookup", thorough_after_first([PartitionIdentityLookup, ConsistentHashIdentityLookup]))
@pytest.mark.parametrize(
    ("members", "starting", "power"),
    thorough_after_first([("ab", "a", True), ("abc", "a", True), ("abc", "a", False), ("abc", "ax", True)]),
    ids=["of two", "of three", "after a loss of power", "and a new member finds it first"],
)
def test_restarted_seed_duplicates_no_grain(lookup, members, starting, power):
    async def start_and_call(sim: Simulation, name: str) -> None:
        member = await sim.add_member(name)
        for number in range(12):
            await member.request(f"g{number}", KIND, ACT, 15)

    async def scenario(sim: Simulation) -> None:
        seed, *_ = [await sim.add_member(name) for name in members]
        await sim.sleep(3)
        for number in range(12):
            await seed.request(f"g{number}", KIND, ACT)

        seed.crash(power=power)
        await asyncio.gather(*(start_and_call(sim, name) for name in starting))
        await sim.sleep(1)

    sim = Simulation(replace(SEEDED, config=simulated_config(LeaseConfig()), lookup=lambda *_: lookup()))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_restarted_seed_waits_for_last_members_turn(lookup):
    async def scenario(sim: Simulation) -> None:
        seed, last = [await sim.add_member(name) for name in "ab"]
        await sim.sleep(3)
        await asyncio.gather(*(last.request(f"g{number}", KIND, ACT, 5) for number in range(30)))
        name = min(last.active(KIND))
        last.spawn(last.cluster.request(name, KIND, Tell(13, timeout_s=2), 30))
        await sim.sleep(0.1)
        leaving = asyncio.ensure_future(last.leave())
        await seed.leave()
        await sim.sleep(1)

        seed = await sim.add_member("a")
        await seed.request(name, KIND, ACT, 30)
        await leaving

    config = replace(simulated_config(LeaseConfig()), shutdown_timeout_s=15)
    sim = Simulation(replace(SEEDED, config=config, lookup=lambda *_: lookup()))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.parametrize("lookup", thorough_after_first([PartitionIdentityLookup, ConsistentHashIdentityLookup]))
@pytest.mark.parametrize(
    ("turn_s", "called_after_s", "caller"),
    thorough_after_first([(9, 6.5, "b"), (4, 0.5, "new")]),
    ids=["for long", "and another one joins"],
)
def test_activation_waits_for_leavers_turn(lookup, turn_s, called_after_s, caller):
    async def scenario(sim: Simulation) -> None:
        a, _, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(3)
        await asyncio.gather(*(a.request(f"g{number}", KIND, ACT, 5) for number in range(30)))
        names = list(c.active(KIND))
        turns = asyncio.gather(*(a.request(name, KIND, Tell(turn_s, timeout_s=2), 20) for name in names))
        await sim.sleep(0.2)

        leaving = asyncio.ensure_future(c.leave())
        await sim.sleep(called_after_s)
        member = sim.member(caller) or await sim.add_member(caller)
        again = asyncio.gather(*(member.request(name, KIND, ACT, 15) for name in names))
        await asyncio.gather(*(member.request(f"other{number}", KIND, ACT, 2) for number in range(30)))
        assert not turns.done()  # other grains have not waited for them
        await asyncio.gather(turns, again, leaving)

    config = replace(simulated_config(LeaseConfig()), shutdown_timeout_s=15)
    sim = Simulation(replace(SEEDED, config=config, lookup=lambda *_: lookup()))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


def test_new_owner_waits_for_turn_beyond_lease():
    async def scenario(sim: Simulation) -> None:
        first = await sim.add_member("a")
        await asyncio.gather(*(first.request(f"g{number}", KIND, ACT, 5) for number in range(12)))
        turns = [asyncio.ensure_future(first.request(f"g{number}", KIND, Tell(4.5), 20)) for number in range(12)]

        second = await sim.add_member("b")
        await asyncio.gather(*(second.request(f"g{number}", KIND, ACT, 15) for number in range(12)))
        await asyncio.gather(*turns, return_exceptions=True)

    config = simulated_config(LeaseConfig.fast())
    sim = Simulation(replace(SEEDED, config=config, lookup=lambda *_: ConsistentHashIdentityLookup()))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


def test_incompatible_seed_cannot_restart():
    async def scenario(sim: Simulation) -> None:
        seed, *others = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(3)
        ids = [one.id for one in others]
        await seed.leave()

        misfit = sim.make_member("a", config=simulated_config(LeaseConfig.fast()))
        with pytest.raises(HandshakeError, match="settings"):
            await misfit.process.run(misfit.cluster.start_member())

        assert [one.id for one in others if one.is_running] == ids

    with quiet():
        Simulation(SEEDED).run(scenario)


WITH_DATABASE = replace(STAGE, config=CONFIG, registry=Seeds)

OTHER_SETTINGS = replace(CONFIG, lease=replace(LEASE, quarantine_s=LEASE.quarantine_s + 1))


async def add_misfit(sim: Simulation, name: str) -> SimulatedMember:
    misfit = sim.make_member(name, config=OTHER_SETTINGS)
    await misfit.process.run(misfit.cluster.start_member())
    return misfit


@pytest.mark.parametrize(
    ("members", "starting", "crashes"),
    thorough_after_first([("ab", "a", False), ("abc", "a", False), ("abc", "a", True), ("abc", "ax", False)]),
    ids=["of two", "of three", "after a loss of power", "and another one like it finds it first"],
)
def test_incompatible_seed_with_database_starts_then_stops(members: str, starting: str, crashes: bool):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        seed, *others = [await sim.add_member(name) for name in members]
        await sim.sleep(10)
        ids = [one.id for one in others]
        if crashes:
            seed.crash(power=False)
        else:
            await seed.leave()

        began = sim.now
        misfit, *_ = [await add_misfit(sim, name) for name in starting]
        assert sim.now - began < 1
        await sim.until(lambda: misfit.cluster.state is ClusterState.STOPPED, 10)

        assert "quarantine" in internals(misfit.cluster).lifecycle.stop_description
        assert [one.id for one in others if one.is_running] == ids

    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


def test_incompatible_loner_spares_returning_seed():
    async def scenario(sim: Simulation) -> None:
        seed, other = await start_members(sim, "ab")
        await sim.sleep(10)
        await seed.leave()
        await add_misfit(sim, "x")

        sim.network.cut("a", "b")  # so that the incompatible member sends the first request
        seed = await sim.add_member("a")
        await sim.sleep(1.5)
        sim.network.heal_everything()
        await sim.sleep(10)

        assert seed.is_running
        assert {member.id for member in other.cluster.members} == {seed.id, other.id}

    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


def test_lone_seed_survives_incompatible_newcomers():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        seed = await sim.add_member("a")
        with pytest.raises(HandshakeError, match="settings"):
            await add_misfit(sim, "x")
        await sim.sleep(10)

        sim.network.cut("a", "y")
        await add_misfit(sim, "y")
        sim.network.heal_everything()
        await sim.sleep(10)

        assert seed.is_running

    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


@pytest.mark.parametrize("apart_s", [0.3, 2.0, 3.5])
@pytest.mark.parametrize("names", ["xa", "ax"], ids=["the seed comes second", "the seed comes first"])
def test_older_of_two_incompatible_loners_stays(names: str, apart_s: float):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        sim.network.cut("a", "x")
        earlier = await sim.add_member(names[0])
        await sim.sleep(apart_s)
        await add_misfit(sim, names[1])
        sim.network.heal_everything()
        await sim.sleep(15)

        assert earlier.is_running

    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


@pytest.mark.parametrize("poll_interval_s", thorough_after_first([0.1, 0.2, 0.5]))
def test_incompatible_seed_stops_despite_fast_polling(monkeypatch, poll_interval_s: float):
    async def scenario(sim: Simulation) -> None:
        seed, other = await start_members(sim, "ab")
        await sim.sleep(10)
        seed.crash(power=False)

        misfit = await add_misfit(sim, "a")
        await sim.until(lambda: misfit.cluster.state is ClusterState.STOPPED, 10)

        assert other.is_running

    monkeypatch.setattr(Seeds, "provider", lambda *_: SeedProvider("127.0.0.1:10000", poll_interval_s=poll_interval_s))
    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


@pytest.mark.parametrize("later_s", [0, 0.001, 0.003, 0.01])
def test_join_succeeds_despite_incompatible_seed(monkeypatch, later_s: float):
    async def scenario(sim: Simulation) -> None:
        await start_members(sim, "ab")
        await sim.sleep(1)

        misfit = asyncio.create_task(add_misfit(sim, "c"))
        await sim.sleep(later_s)
        newcomer = await sim.add_member("d")

        assert newcomer.is_running
        with pytest.raises(HandshakeError, match="settings"):
            await misfit

    seeds = [f"127.0.0.1:{port}" for port in (10000, 10001, 10002)]
    monkeypatch.setattr(Seeds, "provider", lambda *_: SeedProvider(*seeds))
    with quiet():
        Simulation(WITH_DATABASE).run(scenario)


@pytest.mark.parametrize("crashes", [False, True], ids=["has left", "was killed"])
def test_client_with_stale_list_finds_restarted_seed(crashes: bool):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        former = await sim.add_member("a")
        client = await sim.add_client("web")
        if crashes:
            former.crash(power=False)
        else:
            await former.leave()

        seed = await sim.add_member("a")

        await sim.until(lambda: [member.id for member in client.cluster.members] == [seed.id], 3)

    with quiet():
        Simulation(replace(WITH_DATABASE, config=simulated_config(LeaseConfig()))).run(scenario)
