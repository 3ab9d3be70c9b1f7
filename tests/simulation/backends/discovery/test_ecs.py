"""Members in Amazon ECS tasks, in virtual time, with a fake API whose responses are several seconds stale."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from dbgrains import ConsistentHashIdentityLookup, EcsProvider, PartitionIdentityLookup
from dbgrains.errors import StorageUnavailableError
from dbgrains.testing.simulation.checkers import one_at_a_time
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.ecs import LateEcs, Task, call_some, in_a_task, simulation  # noqa: F401
from tests.simulation.support.scenarios import ACT, KIND, Tell
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members


@pytest.mark.gate
@pytest.mark.parametrize("lookup", thorough_after_first([PartitionIdentityLookup, ConsistentHashIdentityLookup]))
@pytest.mark.parametrize("delays_s", thorough_after_first([[1, 1], [7, 7, 7], [0, 3], [0, 4, 7, 2]]), ids=str)
@pytest.mark.parametrize("apart_s", thorough_after_first([0, 0.5]))
def test_concurrent_start_duplicates_no_grain(monkeypatch, lookup, delays_s, apart_s):
    async def start_and_call(sim: Simulation, place: int) -> None:
        await sim.sleep(place * apart_s)
        member = await sim.add_member(f"m{place}")
        for _ in range(3):
            for number in range(12):
                await member.request(f"g{number}", KIND, ACT, 15)
            await sim.sleep(1)

    async def scenario(sim: Simulation) -> None:
        await asyncio.gather(*(start_and_call(sim, place) for place in range(len(delays_s))))

    sim = simulation(monkeypatch, delays_s, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
@pytest.mark.parametrize("lookup", thorough_after_first([PartitionIdentityLookup, ConsistentHashIdentityLookup]))
@pytest.mark.parametrize("delay_s", thorough_after_first([3, 7]))
@pytest.mark.parametrize("crashes", thorough_after_first([False, True]), ids=["has left", "was killed"])
def test_dead_peer_duplicates_no_grain(monkeypatch, lookup, delay_s, crashes):
    async def start_and_call(sim: Simulation, name: str) -> None:
        member = await sim.add_member(name)
        await asyncio.gather(*(member.request(f"g{number}", KIND, ACT, 25) for number in range(24)))
        await asyncio.gather(*(member.request(f"g{number}", KIND, ACT, 25) for number in range(24)))

    async def scenario(sim: Simulation) -> None:
        former = await sim.add_member("former")
        if crashes:
            former.crash(power=False)
        else:
            await former.leave()
        await asyncio.gather(start_and_call(sim, "a"), start_and_call(sim, "b"))

    sim = simulation(monkeypatch, [delay_s] * 3, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.slow
@pytest.mark.parametrize("after_s", [0.4, 0.5])
@pytest.mark.parametrize("crashes", [False, True], ids=["leaves", "is killed"])
def test_exiting_peer_duplicates_no_grain(monkeypatch, after_s, crashes):
    async def start_and_call(sim: Simulation, name: str) -> None:
        member = await sim.add_member(name)
        await sim.sleep(2.5)
        for _ in range(2):
            await asyncio.gather(*(member.request(f"g{number}", KIND, ACT, 25) for number in range(12)))

    async def scenario(sim: Simulation) -> None:
        former = await sim.add_member("former")
        tasks = asyncio.gather(start_and_call(sim, "a"), start_and_call(sim, "b"))
        await sim.sleep(after_s)
        if crashes:
            former.crash()
        else:
            await former.leave()
        await tasks

    sim = simulation(monkeypatch, [0, 7, 7], PartitionIdentityLookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.slow
def test_member_with_stale_list_keeps_grains(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        first = await sim.add_member("a")
        await asyncio.gather(*(first.request(f"g{number}", KIND, ACT) for number in range(24)))
        together = asyncio.gather(*(sim.add_member(name) for name in "bcd"))  # some of them wait for their tags
        await sim.sleep(3)

        last = await sim.add_member("e")  # its list includes the waiting members; the first member's does not
        await asyncio.gather(*(last.request(f"g{number}", KIND, ACT, 30) for number in range(24)))
        await together

    monkeypatch.setattr(LateEcs, "provider", lambda *_: EcsProvider(poll_interval_s=15))
    sim = simulation(monkeypatch, [2] * 5, PartitionIdentityLookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.slow
@pytest.mark.parametrize("lookup", thorough_after_first([PartitionIdentityLookup, ConsistentHashIdentityLookup]))
@pytest.mark.parametrize(
    "one_leaves", thorough_after_first([False, True]), ids=["and nothing else", "and at once another one leaves"]
)
def test_grains_recover_from_partly_listed_crash(monkeypatch, lookup, one_leaves):
    async def call_all(member: SimulatedMember, prefix: str) -> None:
        await asyncio.gather(*(member.request(f"{prefix}{number}", KIND, ACT, 3) for number in range(60)))

    async def scenario(sim: Simulation) -> None:
        await call_all(await sim.add_member("a"), "g")
        for name in "bc":
            await sim.sleep(1.5)
            await sim.add_member(name)
        await sim.sleep(8)
        a, b, c = sim.members

        sim.registry.missed = {("task-0", "task-3"), ("task-2", "task-3")}
        killed = await sim.add_member("d")
        killed.crash()
        await sim.until(lambda: len(b.cluster.members) == 4)
        del sim.registry.shown["task-3"]
        await sim.until(lambda: len(b.cluster.members) == 3)
        if one_leaves:
            await c.leave()

        for member in (a, b):
            await call_all(member, "g")
            await call_all(member, "new")

    sim = simulation(monkeypatch, [2] * 4, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.thorough
@pytest.mark.parametrize("lookup", [None, PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_draining_task_keeps_grains(monkeypatch, lookup):
    async def scenario(sim: Simulation) -> None:
        a, b, c = await start_members(sim, "abc")
        await sim.sleep(30)
        await call_some(b)
        ids, grains = {a.id, b.id, c.id}, set(a.active(KIND))

        sim.registry.stop("task-0")
        await sim.sleep(40)

        for member in (a, b, c):
            assert {one.id for one in member.cluster.members} == ids
        assert set(a.active(KIND)) == grains != set()

    with quiet():
        simulation(monkeypatch, [1] * 9, lookup).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
@pytest.mark.parametrize("deletes_tags", [False, True], ids=["and does not look", "and has lost its tags"])
def test_only_peer_keeps_grains_while_stopping(monkeypatch, lookup, deletes_tags):
    async def scenario(sim: Simulation) -> None:
        former = await sim.add_member("former")
        await call_some(former)
        sim.registry.stop("task-0", deletes_tags=deletes_tags)
        await sim.sleep(25)

        member = await sim.add_member("new")
        await call_some(member)
        await sim.sleep(12)

        assert len(member.cluster.members) == len(former.cluster.members) == 2

    intervals_s = iter([5 if deletes_tags else 60, 5])
    monkeypatch.setattr(LateEcs, "provider", lambda *_: EcsProvider(poll_interval_s=next(intervals_s)))
    sim = simulation(monkeypatch, [1] * 9, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
def test_task_waits_for_untagged_late_poller(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        await call_some(await sim.add_member("former"))
        sim.registry.stop("task-0", deletes_tags=True)
        looks = sim.registry.looks
        await sim.until(lambda: sim.registry.looks > looks, 10)

        await call_some(await sim.add_member("new"))
        await sim.sleep(1)

    intervals_s = iter([6, 5])  # the old member polls just after the new member's wait ends
    monkeypatch.setattr(LateEcs, "provider", lambda *_: EcsProvider(poll_interval_s=next(intervals_s)))
    sim = simulation(monkeypatch, [0, 0], PartitionIdentityLookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
def test_silent_task_does_not_delay_replacement(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        former = await sim.add_member("former")
        former.crash(power=False)
        sim.registry.stop("task-0")

        member = await sim.add_member("new")

        await call_some(member, 8)
        assert len(member.cluster.members) == 1

    with quiet():
        simulation(monkeypatch, [1] * 2, PartitionIdentityLookup).run(scenario)


@pytest.mark.gate
def test_starts_despite_unreadable_stopped_tasks(monkeypatch):
    def refused(task: Task) -> None:
        raise StorageUnavailableError("ecs: too many calls")

    async def scenario(sim: Simulation) -> None:
        await call_some(await sim.add_member("a"))

    monkeypatch.setattr(Task, "stopping_tasks", refused)
    with quiet():
        simulation(monkeypatch, [1], PartitionIdentityLookup).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_task_waits_for_turn_on_last_member(monkeypatch, lookup):
    async def scenario(sim: Simulation) -> None:
        last = await sim.add_member("last")
        last.spawn(last.cluster.request("g", KIND, Tell(13, timeout_s=2), 30))
        await sim.sleep(0.1)
        leaving = asyncio.ensure_future(last.leave())
        await sim.sleep(2)

        member = await sim.add_member("new")
        await member.request("g", KIND, ACT, 30)
        await leaving

    sim = simulation(monkeypatch, [1] * 2, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.slow
def test_stale_list_revives_no_member(monkeypatch):
    tasks = Task.tasks

    def refused_to_b(task: Task) -> AsyncIterator[tuple[str, dict[str, str]]]:
        if task.task_arn == "task-1":
            raise StorageUnavailableError("ecs: too many calls")
        return tasks(task)

    async def scenario(sim: Simulation) -> None:
        a, b, c = [await sim.add_member(name) for name in "abc"]
        await sim.sleep(8)
        monkeypatch.setattr(Task, "tasks", refused_to_b)
        await c.leave()
        await sim.sleep(sim.stage.config.gossip.forget_after_s + 10)

        d = await sim.add_member("d")

        await asyncio.gather(*(d.request(f"g{number}", KIND, ACT, 8) for number in range(24)))
        assert {member.id for member in b.cluster.members} == {a.id, b.id, d.id}

    with quiet():
        simulation(monkeypatch, [2] * 4, PartitionIdentityLookup).run(scenario)


@pytest.mark.gate
def test_fast_poller_survives_tag_delay(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        member = await sim.add_member("b")
        id = member.id
        await sim.sleep(20)

        assert member.id == id

    monkeypatch.setattr(LateEcs, "provider", lambda *_: EcsProvider(poll_interval_s=1))
    with quiet():
        simulation(monkeypatch, [0, *[4] * 6]).run(scenario)


@pytest.mark.gate
def test_finding_member_skips_tag_wait(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        await sim.add_member("a")
        began = sim.now
        await sim.add_member("b")
        assert sim.now - began < 1

    with quiet():
        simulation(monkeypatch, [0, 7], PartitionIdentityLookup).run(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("lookup", [PartitionIdentityLookup, ConsistentHashIdentityLookup])
def test_concurrent_starters_skip_tag_wait_on_contact(monkeypatch, lookup):
    async def start_and_call(sim: Simulation, name: str, after_s: float) -> None:
        await sim.sleep(after_s)
        began = sim.now
        member = await sim.add_member(name)
        assert sim.now - began < 1.5
        await call_some(member)

    async def scenario(sim: Simulation) -> None:
        a, _ = [await sim.add_member(name) for name in "ab"]
        await sim.sleep(9)
        await call_some(a)

        await asyncio.gather(*(start_and_call(sim, name, 0.1 * place) for place, name in enumerate("xyz")))

    sim = simulation(monkeypatch, [2] * 5, lookup)
    with quiet():
        sim.run(scenario)

    assert not list(one_at_a_time(sim.history))


@pytest.mark.gate
def test_contact_ends_startup_wait(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        await sim.add_member("a")
        sim.network.cut("a", "b")
        starting = asyncio.ensure_future(sim.add_member("b"))
        await sim.sleep(2)

        sim.network.heal_everything()

        await sim.until(starting.done, 3)
        await starting

    with quiet():
        simulation(monkeypatch, [0, 0], PartitionIdentityLookup).run(scenario)


@pytest.mark.gate
def test_database_skips_startup_wait(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("a")
        assert sim.now < 1

    with quiet():
        simulation(monkeypatch, [7]).run(scenario)


def test_empty_listing_prevents_lone_start(monkeypatch):
    async def scenario(sim: Simulation) -> None:
        with pytest.raises(StorageUnavailableError, match="not even this one"):
            await sim.add_member("a")

    with quiet():
        simulation(monkeypatch, [60], PartitionIdentityLookup).run(scenario)
