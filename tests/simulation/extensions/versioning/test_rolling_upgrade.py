"""A member of a newer version joins, in simulated time."""

import asyncio

import pytest

from dbgrains import ClusterConfig, Grain, reentrant
from dbgrains.extensions.versioning import contract_check
from dbgrains.extensions.versioning.plugin import Versioning
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.operator_events import events_of, logged
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client


class Assistant(Grain):
    """Takes long to answer, as with a language model."""

    async def answer(self) -> str:
        await asyncio.sleep(5.0)
        return self.context.self.member_id


class Newer(Assistant, kind="assistant"):
    async def name(self) -> str:
        return self.context.self.member_id


@pytest.mark.slow
@pytest.mark.parametrize("seed", thorough_after_first([1, 2]))
def test_busy_grain_moves_after_long_turn(seed: int):
    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ["older"], client="web")
        answers: list[str] = []

        async def ask() -> None:
            answers.append(await client.cluster.grain(Assistant, "ada", timeout=60.0).answer())

        for _ in range(5):
            client.spawn(ask())
        await sim.sleep(1.0)
        newer = await sim.add_member("newer")

        name = await client.process.run(client.cluster.grain(Newer, "ada", timeout=8.0).name())

        assert name == newer.id
        await sim.until(lambda: len(answers) == 5, timeout_s=60)
        assert [answer == newer.id for answer in answers] == [False, True, True, True, True]

    with quiet():
        Simulation(Stage(kinds=lambda sim: [Newer if sim.clients else Assistant]), seed=seed).run(scenario)


def is_outdated(member: SimulatedMember) -> bool:
    """True if the dashboard names the member as one with an older version."""
    return bool(member.cluster._running_node("test").plugin(Versioning).contracts.outdated_kinds())


def test_operators_see_rollback_progress():
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        events = events_of(await sim.add_member("first"))
        await sim.sleep(1.0)
        newer = await sim.add_member("newer")
        await sim.until(lambda: "versions side by side" in events)
        assert [is_outdated(member) for member in sim.members] == [True, False]

        await sim.add_member("last")

        await sim.until(lambda: [is_outdated(member) for member in sim.members] == [False, True, False])
        await newer.leave()
        await sim.until(lambda: "one version again" in events)
        assert events == ["versions side by side", "back to an earlier version", "one version again"]

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Newer if len(sim.members) == 1 else Assistant])).run(scenario)
    assert lines.count("back to an earlier version") == 1


@pytest.mark.gate
def test_mixed_version_warning_backs_off(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(contract_check, "FIRST_WARNING_S", 2.0)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("older")
        await sim.sleep(1.0)
        await sim.add_member("newer")

        await sim.sleep(20.0)

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Newer if sim.members else Assistant])).run(scenario)
    assert lines.count("this member still runs an older version") == 3  # after 2, 6 and 14 s


def test_failing_new_version_is_reported():
    class Broken(Newer, kind="assistant"):
        async def on_started(self) -> None:
            raise RuntimeError("a column is missing")

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        older = await sim.add_member("older")
        await older.process.run(older.cluster.get("ada", "assistant"))
        await sim.sleep(1.0)
        newer = await sim.add_member("newer")
        events, machine = events_of(newer), newer.cluster._running_node("test").gossiper.machine
        await sim.until(lambda: machine.loads("assistant").get(older.id))

        for number in range(10):
            assert (await older.process.run(older.cluster.get(str(number), "assistant"))).member_id == older.id

        assert events.count("grains do not start") == 1

    with logged() as lines:
        Simulation(Stage(kinds=lambda sim: [Broken if sim.members else Assistant])).run(scenario)
    assert lines.count("grains do not start in this version, older members run them") == 1


def move_during_a_poll(*, poll_s: float, save_s: float) -> tuple[float, BaseException | None, bool]:
    """The duration of the move, the error of the poll, and whether `on_stopping` has completed."""
    saved = asyncio.Event()

    class Room(Grain):
        @reentrant
        async def poll(self) -> None:
            await asyncio.sleep(poll_s)

        async def on_stopping(self) -> None:
            await asyncio.sleep(save_s)
            saved.set()

    class NewRoom(Room, kind="room"):
        async def name(self) -> None:
            pass

    async def scenario(sim: Simulation) -> tuple[float, BaseException | None, bool]:
        client = await start_with_client(sim, ["older"], client="web")
        poll = client.spawn(client.cluster.grain(Room, "a", timeout=90).poll())
        await sim.sleep(1)
        await sim.add_member("newer")
        await sim.sleep(1)
        began = sim.now
        await client.process.run(client.cluster.grain(NewRoom, "a", timeout=30).name())
        return sim.now - began, poll.exception(), saved.is_set()

    stage = Stage(config=ClusterConfig(), kinds=lambda sim: [NewRoom if sim.clients else Room])
    return Simulation(stage, seed=1).run(scenario)


@pytest.mark.gate
def test_long_poll_delays_move_only_until_timeout():
    took_s, error, _ = move_during_a_poll(poll_s=60, save_s=0)

    assert error is not None
    assert took_s < ClusterConfig().activation_timeout_s + 2


@pytest.mark.slow
def test_poll_timeout_spares_on_stopping():
    _, error, has_saved = move_during_a_poll(poll_s=11, save_s=3)

    assert (error, has_saved) == (None, True)
