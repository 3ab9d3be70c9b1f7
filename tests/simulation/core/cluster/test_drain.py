"""A graceful shutdown stops the grains that have the most to lose first, uses its time, and reports what it lost."""

import asyncio

import pytest

from dbgrains import ClusterConfig, Grain, PartitionIdentityLookup, RemoteConfig, State
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import Simulation, Stage

LOOKUPS = {
    "database": {},
    "partition": {"lookup": lambda *_: PartitionIdentityLookup(), "registry": OrderedRegistry},
}

archived = []


class Vehicle(Grain, transactional=False):
    position = State(int, default=0)

    async def report(self, position: int) -> None:
        self.position.value = position
        self.position.save_later(within=3600)

    async def get(self) -> int:
        return self.position.value


class Page(Grain):
    async def get(self) -> int:
        return 0


class Session(Grain):
    async def open(self, stop_s: float) -> None:
        self.stop_s = stop_s

    async def on_stopping(self) -> None:
        await asyncio.sleep(self.stop_s)
        archived.append(self.context.identity)


@pytest.fixture(autouse=True)
def few_slots(monkeypatch):
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.STOPPING_MAX", 4)
    archived.clear()


def run(seed, scenario, timeout_s=15.0, kinds=(Session, Vehicle), **stage):
    """Run `scenario(simulation, member)` with one member."""

    async def with_member(simulation):
        await simulation.open_database()
        member = await simulation.add_member("a")
        await simulation.sleep(10)
        await scenario(simulation, member)

    config = ClusterConfig(shutdown_timeout_s=timeout_s)
    stage = Stage(kinds=lambda _: kinds, config=config, links=RemoteConfig(), **stage)
    Simulation(stage, seed=seed).run(with_member)


async def open_sessions(member, stop_times_s):
    for number, stop_s in enumerate(stop_times_s):
        await member.process.run(member.cluster.grain(Session, str(number)).open(stop_s))


async def leave(member):
    """Returns whether the member has lost work."""
    node = member.cluster._node
    await member.leave()
    return node.leaving.has_lost_work


@pytest.mark.parametrize(
    ("stop_times_s", "timeout_s"), [([3.0] * 16, 15.0), ([3.0], 4.0)], ids=["in four groups", "one long hook"]
)
def test_hooks_may_use_the_whole_timeout(seed, caplog, stop_times_s, timeout_s):
    async def scenario(_, member):
        await open_sessions(member, stop_times_s)

        assert not await leave(member)

    run(seed, scenario, timeout_s)

    assert len(archived) == len(stop_times_s)
    assert "cancelled" not in caplog.text


def test_stuck_hooks_are_cancelled_and_block_no_others(seed, caplog):
    async def scenario(_, member):
        await open_sessions(member, [3600] * 4 + [0.1] * 8)

        assert await leave(member)

    run(seed, scenario, timeout_s=5.0)

    assert sorted(map(int, archived)) == list(range(4, 12))
    assert "on_stopping cancelled" in caplog.text


def test_unsaved_state_goes_before_hooks_that_run_out_of_time(seed, caplog, monkeypatch):
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.SLOT_S", 3600)  # as with a busy database

    async def scenario(simulation, member):
        await open_sessions(member, [1.0] * 40)
        for number in range(10):
            await member.process.run(member.cluster.grain(Vehicle, str(number)).report(7))

        assert await leave(member)

        successor = await simulation.add_member("b")
        for number in range(10):
            assert await successor.process.run(successor.cluster.grain(Vehicle, str(number)).get()) == 7

    run(seed, scenario, timeout_s=5.0)

    assert "grains did not stop" in caplog.text
    assert f"count={40 - len(archived)}" in caplog.text
    assert "raise ClusterConfig.shutdown_timeout_s" in caplog.text


@pytest.mark.parametrize("lookup", LOOKUPS)
def test_callers_of_idle_grains_do_not_wait_for_the_drain(seed, lookup):
    async def scenario(simulation, member):
        await open_sessions(member, [8.0])
        for number in range(20):
            await member.process.run(member.cluster.grain(Page, str(number)).get())
        other = await simulation.add_member("b")
        await simulation.sleep(5)  # until both have the same view

        async def call(numbers):
            for number in numbers:
                assert await other.process.run(other.cluster.grain(Page, str(number), timeout=0.3).get()) == 0

        leaving = asyncio.ensure_future(leave(member))
        await simulation.sleep(3)
        await call(range(10))
        assert not leaving.done()
        assert not await leaving
        await call(range(10, 20))

    run(seed, scenario, kinds=(Session, Page), **LOOKUPS[lookup])


def test_idle_grains_that_are_cut_off_are_no_loss(seed, caplog, monkeypatch):
    async def scenario(simulation, member):
        for number in range(5):
            await member.process.run(member.cluster.grain(Vehicle, str(number)).get())
        other = await simulation.add_member("b")
        leaving = asyncio.ensure_future(leave(member))

        while not leaving.done():
            assert await other.process.run(other.cluster.grain(Vehicle, "0", timeout=0.5).get()) == 0
            await simulation.sleep(0.05)

        assert not await leaving

    # As on a member with far too many grains: these are never reached.
    monkeypatch.setattr("dbgrains.core.activation.typed_cell.TypedCell.try_stop_inline", lambda _: False)
    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain.STOPPING_MAX", 0)
    run(seed, scenario, timeout_s=2.0)

    assert "idle grains were cut off" in caplog.text
    assert "grains did not stop" not in caplog.text


@pytest.mark.parametrize(("method", "arguments", "warnings"), [("get", (), 0), ("report", (1,), 1)])
def test_member_warns_once_of_more_than_it_could_stop(seed, caplog, monkeypatch, method, arguments, warnings):
    async def scenario(simulation, member):
        for number in range(20):
            await member.process.run(getattr(member.cluster.grain(Vehicle, str(number)), method)(*arguments))
        await simulation.sleep(25)

    monkeypatch.setattr("dbgrains.core.activation.lifecycle.drain_forecast.SAVE_S", 1.0)
    run(seed, scenario)

    assert caplog.text.count("a shutdown may not stop all grains in time") == warnings
