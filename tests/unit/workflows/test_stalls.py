"""Runs that cannot make progress by themselves."""

import asyncio

import pytest

from dbgrains import WorkflowBlockedError, workflow
from tests.unit.workflows.shop import deployed, effects, evict, note, reaches, start


async def test_endless_wait_can_be_cancelled(cluster):
    async def script(_):
        await workflow.step("lock", note, "lock")
        try:
            await asyncio.Event().wait()
        finally:
            await workflow.wait("go")
            await workflow.step("unlock", note, "unlock")

    run = await start(cluster, script)
    await reaches(run, "blocked")
    await run.signal("unrelated")

    assert await run.cancel()
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    await reaches(run, "cancelled")
    assert effects == ["lock", "unlock"]


async def test_endless_wait_after_cancel_blocks(cluster):
    async def script(_):
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.Event().wait()

    run = await start(cluster, script)
    await run.cancel()

    assert (await run.status()).state == "blocked"


async def test_nested_step_blocks_immediately(cluster):
    async def outer():
        effects.append("outer")
        return 1 if "fix" in deployed else await workflow.step("inner", note, "inner")

    run = await start(cluster, lambda _: workflow.step("outer", outer))
    with pytest.raises(WorkflowBlockedError, match=r"'outer'.*workflow\.step is only available"):
        await run.result()
    assert effects == ["outer"]

    deployed["fix"] = True
    await run.retry()
    assert await run.result() == 1
