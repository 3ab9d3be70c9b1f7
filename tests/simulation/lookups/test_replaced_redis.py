"""The Redis with the leases and the membership list is replaced, in virtual time."""

from contextlib import suppress
from dataclasses import replace

import pytest

from dbgrains import ConsistentHashIdentityLookup, DbgrainsError, LeaseConfig, PartitionIdentityLookup
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.redis_members import RedisRegistry, open_list
from tests.simulation.support.scenarios import ACT, KIND, STAGE, _activate_here

LEASE = LeaseConfig()

OLD_ONE_SERVES_S = LEASE.quarantine_s - LEASE.ttl_s - 0.05


def stage_with(lookup: type) -> Stage:
    return replace(STAGE, config=simulated_config(LEASE), registry=RedisRegistry, lookup=lambda *_: lookup())


@pytest.mark.slow
@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
@pytest.mark.parametrize(("left_s", "is_left_out"), [(0.1, True), (2.9, False)], ids=["late", "in time"])
def test_stale_primary_registration_expiry_is_safe(lookup, left_s, is_left_out):
    """`a` renews on the new primary, `left_s` before it would expire. `b` stays on the old primary while it may."""

    async def scenario(sim: Simulation) -> None:
        open_list(sim)
        a, b = await sim.add_member("a"), await sim.add_member("b")
        await sim.sleep(1)
        for number in range(8):
            await a.request(f"g{number}", KIND, ACT)
        grains, first_id, gate = list(a.active(KIND)), a.id, a.cluster._node.registration
        a.link.is_cut = True
        await sim.until(lambda: gate.valid_until - a.process.clock.boottime() <= left_s)

        sim.primary = sim.primary.promote()
        sim.connect_to(sim.primary, [a])
        a.link.is_cut = False
        a.spawn(renew_now(a.cluster))
        await sim.sleep(OLD_ONE_SERVES_S)
        sim.connect_to(sim.primary, [b])
        with suppress(DbgrainsError):
            await b.process.run(_activate_here(b, grains[0]))

        assert (grains[0] in b.active(KIND)) is is_left_out
        assert gate.is_open is not is_left_out
        await sim.sleep(LEASE.quarantine_s + 1)
        assert (a.id != first_id) is is_left_out

    async def renew_now(cluster) -> None:
        await cluster._node.ordered_provider.withdraw()  # reports the member as it is

    sim = Simulation(stage_with(lookup))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.parametrize(("left_s", "is_left_out"), [(0.3, True), (2.9, False)], ids=["late", "in time"])
def test_stale_primary_lease_expiry_is_safe(left_s, is_left_out):
    """The same with the database lookup."""

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        a = await sim.add_member("a")
        await a.request("x", KIND, ACT)
        b = await sim.add_member("b")
        gate = a.active(KIND)["x"].fence
        a.link.is_cut = True
        await sim.until(lambda: gate.valid_until - a.process.clock.boottime() <= left_s + 1)
        await sim.sleep(max(0.0, gate.valid_until - a.process.clock.boottime() - left_s - LEASE.storage_timeout_s))

        sim.primary = sim.primary.promote()
        sim.connect_to(sim.primary, [a])
        a.link.is_cut = False
        await sim.sleep(OLD_ONE_SERVES_S - 0.1)
        with suppress(DbgrainsError):
            await b.process.run(_activate_here(b, "x"))

        assert ("x" in b.active(KIND)) is is_left_out
        assert ("x" in a.active(KIND)) is not is_left_out

    sim = Simulation(replace(STAGE, config=simulated_config(LEASE)))
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


def test_late_renewal_after_restart_keeps_grains():
    async def scenario(sim: Simulation) -> None:
        open_list(sim)
        a = await sim.add_member("a")
        token = await a.request("x", KIND, ACT)

        sim.primary.is_refusing = True
        await sim.sleep(2.5)
        sim.primary.restart()
        sim.primary.resume()
        await sim.sleep(2)

        assert await a.request("x", KIND, ACT, LEASE.quarantine_s + 1) == token

    with quiet():
        Simulation(stage_with(PartitionIdentityLookup)).run(scenario)


def test_client_tolerates_slower_server_clock():
    async def scenario(sim: Simulation) -> None:
        open_list(sim)
        a, client = await sim.add_member("a"), await sim.add_client("client")
        await client.request("x", KIND, ACT)

        a.crash()
        sim.primary.flush()
        sim.primary.step_clock(-600)
        await sim.add_member("b")
        await sim.sleep(LEASE.quarantine_s + 3)

        assert await client.request("x", KIND, ACT)

    with quiet():
        Simulation(stage_with(ConsistentHashIdentityLookup)).run(scenario)
