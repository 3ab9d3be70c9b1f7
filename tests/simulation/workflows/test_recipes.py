"""The recipes of docs/guides/workflow-recipes.md under crashes and cancellation."""

import asyncio
import os
from concurrent.futures.process import BrokenProcessPool

import pytest

from dbgrains import Cluster, GrainError
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.architecture.pages import definitions
from tests.architecture.source import ROOT

pytestmark = pytest.mark.slow

URLS = ["/" * length for length in range(1, 26)]


class RecipeHarness:
    """A simulated cluster with one member, and a website whose downloads take five seconds."""

    def __init__(self, sim, client):
        self.sim, self.cluster, self.call = sim, client.cluster, client.process.run
        self.start_times, self.finished = [], []

    async def download(self, url: str) -> int:
        self.start_times.append(self.sim.now)
        await asyncio.sleep(5)
        if url == "missing":
            raise GrainError("not found")
        self.finished.append(url)
        return len(url)

    async def crash(self):
        self.sim.member("one").crash()
        await self.sim.add_member("replacement")

    async def cancel(self, run):
        await self.call(run.cancel())
        with pytest.raises(GrainError, match="cancelled"):
            await self.call(run.result())


@pytest.fixture(scope="module")
def recipes():
    return definitions(ROOT / "docs" / "guides" / "workflow-recipes.md")


@pytest.fixture
def simulate(recipes, monkeypatch, seed):
    def run(kind, scenario):
        async def start(sim):
            await sim.open_database()
            await sim.add_member("one")
            harness = RecipeHarness(sim, await sim.add_client("client"))
            monkeypatch.setattr(recipes, "download", harness.download)
            await scenario(harness, harness.cluster.grain(kind, "a", timeout=60))

        recipes.refunds.clear()
        Simulation(Stage(kinds=lambda sim: [kind]), seed=seed).run(start)

    return run


def test_fan_out_results_survive_crash(recipes, simulate):
    async def scenario(harness, site):
        run = await harness.call(site.sizes.start(["missing", *URLS]))
        await harness.sim.sleep(7)
        await harness.crash()

        assert await harness.call(run.result()) == [None, *map(len, URLS)]
        assert sorted(harness.finished) == URLS

    simulate(recipes.Site, scenario)


def test_cancelled_fan_out_starts_no_more_downloads(recipes, simulate):
    async def scenario(harness, site):
        run = await harness.call(site.sizes.start(URLS))
        await harness.sim.sleep(2)
        await harness.cancel(run)

        assert len(harness.start_times) == 10

    simulate(recipes.Site, scenario)


def test_progress_never_goes_backwards(recipes, simulate):
    async def scenario(harness, backup):
        await harness.call(backup.copy.start(URLS[:4]))
        seen = []
        for second in range(120):
            seen.append(await harness.call(backup.progress()))
            await (harness.crash() if second == 12 else harness.sim.sleep(1))

        assert seen == sorted(seen)
        assert set(seen) == {0, 25, 50, 75, 100}

    simulate(recipes.Backup, scenario)


def test_progress_stops_after_cancellation(recipes, simulate):
    async def scenario(harness, backup):
        run = await harness.call(backup.copy.start(URLS[:4]))
        await harness.sim.sleep(7)
        await harness.cancel(run)

        assert harness.finished == URLS[:2]
        assert await harness.call(backup.progress()) == 25

    simulate(recipes.Backup, scenario)


@pytest.mark.thorough
async def test_computation_replaces_broken_pool(recipes):
    with recipes.pool() as broken:
        with pytest.raises(BrokenProcessPool):
            await asyncio.wrap_future(broken.submit(os._exit, 1))

        try:
            async with Cluster("math", kinds=[recipes.Calculator]) as cluster:
                assert await cluster.grain(recipes.Calculator, "a").bits(20) == 62
        finally:
            recipes.pool().shutdown()


@pytest.mark.parametrize(("is_approved", "answer"), [(True, "refunded"), (False, "denied")])
def test_approval_wait_survives_crash(recipes, simulate, capsys, is_approved, answer):
    async def scenario(harness, support):
        run = await harness.call(support.answer.start("It leaks"))
        await harness.sim.sleep(5)
        await harness.crash()
        assert not recipes.refunds

        await harness.call(run.signal("approval 0.0", is_approved))

        assert answer in await harness.call(run.result())
        assert len(recipes.refunds) == is_approved
        assert capsys.readouterr().out.count("approval 0.0: refund") == 1

    simulate(recipes.Support, scenario)


def test_crash_after_tool_refunds_once(recipes, simulate):
    class SlowModel(recipes.TestModel):
        async def request(self, *args, **kwargs):
            await asyncio.sleep(5)
            return await super().request(*args, **kwargs)

    async def scenario(harness, support):
        run = await harness.call(support.answer.start("It leaks"))
        await harness.call(run.signal("approval 0.0", True))
        await harness.sim.until(lambda: recipes.refunds)
        assert (await harness.call(run.status())).state == "running"
        await harness.crash()

        assert "refunded" in await harness.call(run.result())
        assert len(recipes.refunds) == 1

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(recipes.agent, "model", SlowModel())
        simulate(recipes.Support, scenario)


def test_cancelled_agent_does_not_run_its_tool(recipes, simulate):
    async def scenario(harness, support):
        run = await harness.call(support.answer.start("It leaks"))
        await harness.sim.sleep(5)
        await harness.cancel(run)

        assert not recipes.refunds

    simulate(recipes.Support, scenario)
