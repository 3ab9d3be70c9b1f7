"""Tasks, timers and locks replay exactly."""

import asyncio
from collections import Counter
from typing import Any
from uuid import UUID, uuid4

import pytest

from dbgrains import (
    Cluster,
    WorkflowBlockedError,
    workflow,
)
from dbgrains.testing.waiting import until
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


@pytest.mark.slow
async def test_steps_run_once_under_semaphore(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        slots = asyncio.Semaphore(10)

        async def one(number: int) -> Any:
            async with slots:
                return await workflow.step("page", note, number)

        pages = await asyncio.gather(*map(one, range(100)))
        await workflow.wait("go")
        return pages

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    assert await run.result() == sorted(effects) == list(range(100))


@pytest.mark.parametrize("first", ["approve", "reject"])
async def test_race_winner_is_stable(cluster: Cluster, first: str) -> None:
    async def script(_: Order) -> Any:
        waits = {asyncio.create_task(workflow.wait(name)): name for name in ("approve", "reject")}
        done, _pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        await workflow.wait("go")
        return waits[done.pop()]

    run = await start(cluster, script)
    for name in (first, "approve", "reject", "go"):
        await evict(cluster)
        await run.signal(name)

    assert await run.result() == first


async def test_as_completed_replays_in_order(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        tasks = [asyncio.create_task(workflow.step("page", note, name)) for name in "abc"]
        order = [await one for one in asyncio.as_completed(tasks)]
        await workflow.wait("go")
        return order

    gates.update({name: asyncio.Event() for name in "abc"})
    run = await start(cluster, script)
    await until(lambda: len(effects) == 3)
    for name in "cab":
        gates[name].set()
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    assert (await run.result(), Counter(effects)) == (list("cab"), Counter("abc"))


async def test_clock_and_ids_replay(cluster):
    async def script(_):
        effects.append((started := workflow.now(), workflow.uuid(), await workflow.step("id", uuid4)))
        await asyncio.sleep(DAY.total_seconds())
        return (workflow.now() - started).days

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await cluster.reminders.pass_time(3 * DAY)

    assert (await run.result(), effects[0], type(effects[0][2])) == (1, effects[1], UUID)


async def test_replay_and_eviction_log_nothing(cluster, caplog):
    async def script(_):
        workflow.log.warning("order %d", 17)
        try:
            await workflow.wait("go")
        finally:
            workflow.log.warning("closing")

    run = await start(cluster, script)
    await evict(cluster)
    await run.signal("go")

    logged = [(one.message, one.run) for one in caplog.records if one.name == "dbgrains.workflow"]
    assert logged == [("order 17", run.id), ("closing", run.id)]


async def test_concurrent_work_matches_by_arguments(cluster):
    async def script(self):
        steps = {number: asyncio.create_task(workflow.step("quote", note, number)) for number in deployed["order"]}
        children = {number: asyncio.create_task(self.part(number)) for number in deployed["order"]}
        await workflow.wait("go")
        return [await tasks[number] for tasks in (steps, children) for number in (1, 2)]

    deployed["order"] = [1, 2]
    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)
    await evict(cluster)
    deployed["order"].reverse()
    await run.signal("go")

    assert await run.result() == [1, 2, 1, 2]


async def test_concurrent_closures_need_different_names(cluster):
    async def script(_):
        await asyncio.gather(workflow.step("quote", lambda: note("air")), workflow.step("quote", lambda: note("sea")))

    with pytest.raises(WorkflowBlockedError, match="different names"):
        await (await start(cluster, script)).result()
    assert effects == []


async def test_external_lock_blocks_run(cluster):
    shared = asyncio.Semaphore()

    async def script(_):
        async with shared:
            await workflow.wait("go")

    await start(cluster, script)

    with pytest.raises(WorkflowBlockedError, match="nothing can wake it"):
        await (await start(cluster, script)).result()
