"""Likely mistakes are logged, and their runs continue."""

import asyncio
from contextlib import suppress

import pytest
from structlog.testing import capture_logs

from dbgrains import workflow
from tests.unit.workflows.shop import DAY, broken, evict, note, reaches, start

pytestmark = pytest.mark.slow


async def warnings_of(cluster, before_replay):
    async def script(order):
        await before_replay(order)
        await workflow.wait("go")

    with capture_logs() as lines:
        run = await start(cluster, script)
        await cluster.reminders.pass_time(DAY)
        await reaches(run, "waiting")
        await evict(cluster)
        await run.signal("go")
        await run.result()
    return [one for one in lines if one.get("run") == run.id and one["event"] != "workflow step failed"]


async def loop_over_set(_):
    for _, name in enumerate(set("abc")):
        await workflow.step("book", note, name)


async def failed_gather(_, **options):
    with suppress(ConnectionError):
        await asyncio.gather(workflow.options(attempts=1).step("ship", broken, "ship"), asyncio.sleep(60), **options)


@pytest.mark.parametrize(
    ("script", "text", "step"),
    [
        (loop_over_set, "loop over a set", "book"),
        (failed_gather, "TaskGroup", None),
    ],
)
async def test_mistake_is_logged(cluster, script, text, step):
    (warning,) = await warnings_of(cluster, script)

    assert text in warning["event"]
    assert warning.get("step") == step


async def test_deterministic_code_is_not_logged(cluster):
    async def script(order):
        names, booking = set("abc"), workflow.uuid()
        done, _ = await asyncio.wait([asyncio.create_task(workflow.step("ask", note, one)) for one in names])
        for items in (sorted(names), {1, 2}, {"one"}, done):
            for _ in items:
                await workflow.step("book", lambda: note(str(booking)))
        await failed_gather(order, return_exceptions=True)

    assert await warnings_of(cluster, script) == []
