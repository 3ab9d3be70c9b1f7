"""A wait that its method abandons leaves no watcher behind, and loses no signal."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains import workflow
from dbgrains.testing.waiting import until
from tests.unit.workflows.shop import DAY, Order, effects, evict, gates, note, reaches, start


async def start_child(cluster):
    return await cluster.grain(Order, "17").part.options(key="slow").start(100)


async def watchers_of(run):
    return (await run._grain.status()).watchers


async def poll(order):
    with suppress(TimeoutError):
        async with asyncio.timeout(DAY.total_seconds()):
            return await order.part.options(key="slow").run.result()
    return None


async def poll_in_loop(order):
    while (result := await poll(order)) is None:
        pass
    return result


async def poll_in_rounds(order):
    return await poll(order) or workflow.restart()


@pytest.mark.parametrize("script", [poll_in_loop, poll_in_rounds])
async def test_timeout_leaves_no_watcher(cluster, script):
    child, parent = await start_child(cluster), await start(cluster, script)

    for _ in range(3):
        await cluster.reminders.pass_time(1.1 * DAY)
        await evict(cluster)

    assert len(await watchers_of(child)) == 1
    await cluster.reminders.pass_time(DAY)
    assert await parent.result() == 100


async def test_cancellation_leaves_no_watcher(cluster):
    child, parent = await start_child(cluster), await start(cluster, poll)
    await reaches(parent, "waiting")

    await parent.cancel()
    await cluster.reminders.pass_time(DAY)

    assert await watchers_of(child) == ()


@pytest.mark.parametrize("cancels", [False, True])
async def test_signal_of_unread_task_survives_restart(cluster, cancels):
    async def first_of_two(_):
        waits = [asyncio.create_task(workflow.wait(name, str)) for name in ("add", "remove")]
        done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
        for task in done:
            await workflow.step("apply", note, task.result())
        for task in pending if cancels else ():
            task.cancel()
        return workflow.restart()

    gates["tea"] = asyncio.Event()
    run = await start(cluster, first_of_two)
    await run.signal("add", "tea")
    await run.signal("remove", "milk")
    await run.signal("remove", "sugar")

    gates["tea"].set()

    await until(lambda: len(effects) == 3)
    await reaches(run, "waiting")
    assert effects == ["tea", "milk", "sugar"]


async def after_sleep(observe):
    task = asyncio.create_task(workflow.wait("poke"))
    await asyncio.sleep(60)
    await observe(task)


async def in_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(workflow.wait("poke"))


async def in_helper():
    async def wait():
        await workflow.wait("poke")

    task = asyncio.create_task(wait())
    await asyncio.sleep(60)
    task.cancel()


@pytest.mark.parametrize(
    "use",
    [
        lambda: asyncio.wait([asyncio.create_task(workflow.wait("poke"))]),
        lambda: asyncio.gather(workflow.wait("poke")),
        lambda: after_sleep(lambda task: task),
        lambda: after_sleep(lambda task: asyncio.sleep(0, task.done())),
        lambda: after_sleep(lambda task: asyncio.sleep(0, task.result())),
        in_group,
        in_helper,
    ],
)
async def test_signal_that_method_has_seen_is_consumed(cluster, use):
    async def script(_):
        if effects:
            with pytest.raises(TimeoutError):
                await workflow.wait("poke", timeout=0)
            return "consumed"
        await use()
        return workflow.restart()

    run = await start(cluster, script)
    effects.append("started")
    await run.signal("poke")
    await cluster.reminders.pass_time(DAY)

    assert await run.result() == "consumed"
