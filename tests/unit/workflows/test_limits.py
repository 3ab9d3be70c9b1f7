"""Size limits, backpressure and long journals."""

import asyncio

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    OverloadedError,
    WorkflowBlockedError,
    workflow,
)
from dbgrains.testing import virtual_clock
from dbgrains.workflows import records
from dbgrains.workflows.runs import member_limits
from tests.unit.workflows.shop import (
    DAY,
    Order,
    deployed,
    effects,
    evict,
    gates,
    note,
    reaches,
    start,
)


async def test_oversized_inputs_are_rejected():
    class Upload(Grain):
        @workflow
        async def store(self, text: str) -> str:
            return await workflow.wait("more", str)

    async with Cluster("shop", kinds=[Upload]) as cluster:
        store = cluster.grain(Upload, "1").store.options(key="k")
        with pytest.raises(ConfigError, match="at most 262,144"):
            await store.start("x" * 300_000)
        run = await store.start("x" * 260_000)
        with pytest.raises(ConfigError, match="at most 262,144"):
            await run.signal("more", "x" * 300_000)
        await run.signal("more", "y")

        assert await run.result() == "y"


@pytest.mark.parametrize("in_step", [False, True])
async def test_oversized_result_blocks_until_fixed(cluster, in_step):
    async def render():
        return "x" * deployed["size"]

    deployed["size"] = 1_000_001
    run = await start(cluster, lambda _: workflow.step("render", render) if in_step else render())
    with pytest.raises(WorkflowBlockedError, match="at most 1,000,000"):
        await run.result()
    deployed["size"] = 999_990
    await run.retry()

    assert len(await run.result()) == 999_990


@pytest.mark.parametrize(("limit", "value"), [("ENTRIES_MAX", 10), ("JOURNAL_BYTES_MAX", 1000)])
async def test_full_journal_blocks_and_loses_nothing(cluster, monkeypatch, limit, value):
    async def script(_):
        return [await workflow.step("page", note, page) for page in range(20)]

    with monkeypatch.context() as patch:
        patch.setattr(records, limit, value)
        run = await start(cluster, script)
        with pytest.raises(WorkflowBlockedError, match="its journal has reached"):
            await run.result()
    await run.retry()

    assert await run.result() == effects == list(range(20))


@pytest.mark.gate
def test_start_awaits_capacity_until_deadline(monkeypatch):
    async def main():
        async with Cluster("shop", kinds=[Order]) as cluster:
            gates["work"], script = asyncio.Event(), cluster.grain(Order, "17").script
            await start(cluster, lambda _: workflow.step("work", note, "work"))
            with pytest.raises(OverloadedError, match="was not started"):
                await script.start()
            await cluster.outbox.call(script)
            await asyncio.sleep(60)
            waiting = asyncio.create_task(script())
            await asyncio.sleep(1)
            assert effects == ["work"]

            gates["work"].set()
            await waiting
            await cluster.reminders.pass_time(DAY)
            assert effects == ["work"] * 3

    monkeypatch.setattr(member_limits, "RUNNING_MAX", 1)
    virtual_clock.run(main())


@pytest.mark.slow
@pytest.mark.parametrize(("steps", "executions"), [(1, 4), (250, 1)])
def test_only_short_journal_replays_per_wait(steps, executions):
    async def script(_):
        effects.append("execution")
        await asyncio.gather(*(workflow.step("page", note, page) for page in range(steps)))
        for _ in range(3):
            await workflow.wait("go")

    async def main():
        async with Cluster("shop", kinds=[Order]) as cluster:
            run = await start(cluster, script)
            for _ in range(3):
                await asyncio.sleep(60)
                await run.signal("go")
            await run.result()

    virtual_clock.run(main())

    assert effects.count("execution") == executions


@pytest.mark.gate
async def test_multi_batch_journal_replays(cluster):
    async def script(_):
        pages = await asyncio.gather(*(workflow.step("page", note, page) for page in range(450)))
        await workflow.wait("go")
        return pages

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    assert await run.result() == effects == list(range(450))
