"""Clusters for tests of applications."""

import inspect
import logging
from datetime import UTC, date, datetime, timedelta
from typing import Any

import pytest

from dbgrains import ConfigError, DbIdentityLookup, Grain, State, Topics
from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.testing.cluster_fixture import MemorySite, UnpluggableStorage, cluster_of
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.waiting import until


async def test_topics_span_members():
    heard: list[Any] = []

    async def hear(context: Any) -> None:
        heard.append(context.message)

    async with cluster_of(2, topics=True) as cluster:
        first, second = cluster.members
        await second.subscribe("news", hear)

        await first.publisher().publish("news", "open", wait_for="delivered")

    assert heard == ["open"]


@pytest.mark.parametrize("topics", [False, True])
async def test_members_share_retained_messages(topics: bool):
    async with cluster_of(2, topics=topics, extensions=lambda: [Topics(keep={"news": timedelta(days=1)})]) as cluster:
        first, second = cluster.members
        await first.publisher().publish("news", "open")

        async for message in second.messages("news", start="first"):
            assert message.value == "open"
            break


async def test_list_instead_of_factory_gives_hint():
    with pytest.raises(ConfigError, match=r"cluster_of: extensions: got .*lambda: \[\.\.\.\]"):
        async with cluster_of(2, extensions=[Topics()]):
            pass
    with pytest.raises(ConfigError, match=r"Stage: kinds: got .*lambda sim: \[\.\.\.\]"):
        Stage(kinds=[Score])


class Score(Grain, transactional=False):
    points = State(int, default=0)

    async def win(self) -> int:
        await self.points.save(self.points.value + 1)
        return self.points.value

    async def win_tomorrow(self) -> None:
        await self.reminders.set("win", self.win, after=timedelta(days=1))


async def test_client_pass_time_fires_reminders():
    async with cluster_of(2, kinds=[Score], client=True) as cluster:
        score = cluster.client.grain(Score, "ada")
        await score.win_tomorrow()

        await cluster.client.reminders.pass_time(timedelta(days=2))

        assert await score.win() == 2


@pytest.mark.slow
@pytest.mark.short_lease
async def test_key_survives_killed_member():
    async with cluster_of(2, kinds=[Score], client=True) as cluster:
        score = cluster.client.grain(Score, "ada", idempotency_key="game 1")
        assert [await score.win(), await score.win()] == [1, 1]

        await cluster.kill(cluster.owner_of("ada", "score"))

        assert await score.win() == 1


@pytest.mark.slow
@pytest.mark.short_lease
async def test_state_survives_killed_member():
    async with cluster_of(2, kinds=[Score], client=True) as cluster:
        score = cluster.client.grain(Score, "ada")
        await score.win()

        await cluster.kill(cluster.owner_of("ada", "score"))

        assert await score.win() == 2


@pytest.mark.parametrize("method", ["open", "write", "read", "scan", "count"])
def test_unpluggable_storage_satisfies_protocol(method: str):
    storage = UnpluggableStorage(MemoryIdentityStorage(MemoryDatabase()))

    assert callable(inspect.getattr_static(storage, method))


async def test_memory_members_start_without_warning(caplog: pytest.LogCaptureFixture):
    with caplog.at_level(logging.WARNING):
        async with cluster_of(2):
            assert caplog.messages == []


def test_simulated_members_start_without_warning(caplog: pytest.LogCaptureFixture):
    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("one")
        assert caplog.messages == []

    with caplog.at_level(logging.WARNING):
        Simulation(Stage()).run(scenario)


@pytest.mark.short_lease
async def test_test_lease_warns_on_shared_storage(caplog: pytest.LogCaptureFixture):
    class SharedStorage(MemoryIdentityStorage):
        is_in_this_process = False

    database = MemoryDatabase()
    async with cluster_of(1, site=MemorySite(database, lookup=lambda: DbIdentityLookup(SharedStorage(database)))):
        assert "lease margin is for tests only" in caplog.text


@pytest.mark.short_lease
async def test_kill_logs_isolation(caplog: pytest.LogCaptureFixture):
    async with cluster_of(1, kinds=[Score], client=True) as cluster:
        await cluster.client.grain(Score, "ada").win()

        await cluster.kill(cluster.members[0], noticed=False)

        await until(lambda: "the network between process 1 and all others was cut" in caplog.text)


def test_simulated_reminders_use_virtual_time():
    async def scenario(sim: Simulation) -> tuple[date, int]:
        await sim.open_database()
        began = datetime.fromtimestamp(sim.primary.now_us / 1e6, UTC).date()
        member = await sim.add_member("one")
        score = member.cluster.grain(Score, "ada")
        await member.process.run(member.cluster.outbox.call_later(timedelta(seconds=5), score.win))
        await sim.sleep(6)
        return began, await member.process.run(score.win())

    assert Simulation(Stage(kinds=lambda sim: [Score])).run(scenario) == (date(2023, 11, 14), 2)
