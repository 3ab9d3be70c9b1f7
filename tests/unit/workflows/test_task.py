"""The tasks of a run, as asyncio sees them."""

import asyncio

from dbgrains import workflow
from dbgrains.workflows.replay.task import WorkflowTask
from tests.unit.workflows.shop import start


async def test_tasks_of_different_runs_do_not_collide(cluster, monkeypatch):
    tasks, comparisons = [], []
    monkeypatch.setattr(WorkflowTask, "__eq__", lambda task, other: comparisons.append(other) or task is other)

    async def script(_):
        tasks.append(asyncio.current_task())
        await workflow.wait("go")

    for _ in range(10):
        await start(cluster, script)

    assert comparisons == []
    assert len(tasks) == 10
    assert len(set(map(hash, tasks))) == 1, "a replay must order a set of tasks in the same way"
