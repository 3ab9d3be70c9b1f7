"""The results of children that have expired, and runs that start themselves."""

import asyncio

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, workflow
from dbgrains.testing import virtual_clock
from dbgrains.workflows.runs.hosting import Workflows
from tests.unit.workflows.shop import DAY, Order, code_of, deployed, effects, evict, note, reaches, unreadable


def child_of(cluster):
    return cluster.grain(Order, "child").part.options(key="a")


async def reads_later(self):
    child = await child_of(self.context).start(1)
    await workflow.wait("read")
    return await child.result()


async def start_parent(cluster, script=reads_later, identity="17"):
    deployed["script"] = script
    run = await cluster.grain(Order, identity).script.options(key="own").start()
    await cluster.reminders.pass_time(DAY / 100)
    return run


async def read_by(parent):
    await parent.signal("read")
    return await parent.result()


async def jobs_of_child(cluster):
    return await cluster.reminders.store.of_grain(child_of(cluster).run._name.key_form)


@pytest.mark.parametrize("days", [8, 30])
async def test_only_parents_read_expired_child(cluster, days):
    parents = [await start_parent(cluster, identity=name) for name in ("first", "second")]

    await cluster.reminders.pass_time(days * DAY)

    assert await code_of(child_of(cluster).run.result()) == "run_not_found"
    assert await cluster.runs(Order.part).count() == await cluster.runs(Order.part, identity="child").count() == 0
    assert [await read_by(parent) for parent in parents] == [1, 1]
    assert effects == [1]


@pytest.mark.parametrize("successor_is", ["stored", "expired", "deleted"])
async def test_reused_key_keeps_result(cluster, successor_is):
    parent = await start_parent(cluster)
    await cluster.reminders.pass_time(8 * DAY)

    assert await child_of(cluster)(0) == 0
    if successor_is == "expired":
        await cluster.reminders.pass_time(8 * DAY)
    elif successor_is == "deleted":
        assert await child_of(cluster).run.delete()

    assert await read_by(parent) == 1


@pytest.mark.parametrize("days", [9, 17])
async def test_reused_key_reads_latest_child(cluster, days):
    async def script(self):
        await child_of(self.context).start(2)
        await asyncio.sleep(8 * 86_400)
        return await reads_later(self)

    parent = await start_parent(cluster, script)
    await cluster.reminders.pass_time(days * DAY)

    assert await read_by(parent) == 1


async def test_parent_successor_inherits_no_result(cluster):
    parent = await start_parent(cluster)
    await cluster.reminders.pass_time(8 * DAY)
    await parent.terminate()
    await parent.delete()
    await child_of(cluster)(0)

    successor = await start_parent(cluster, lambda self: child_of(self.context).run.result())

    assert await successor.result() == 0


async def test_result_is_deleted_after_parent(cluster):
    parent = await start_parent(cluster)
    await cluster.reminders.pass_time(8 * DAY)
    assert await jobs_of_child(cluster)

    await parent.terminate()
    await cluster.reminders.pass_time(7 * DAY)

    assert not await jobs_of_child(cluster)


async def test_awaited_child_leaves_nothing(cluster):
    async def script(self):
        await child_of(self.context)(1)
        await workflow.wait("read")

    await start_parent(cluster, script)
    await cluster.reminders.pass_time(8 * DAY)

    assert not await jobs_of_child(cluster)


@pytest.mark.parametrize("days", [1, 8])
async def test_delete_erases_result_for_parent(cluster, days):
    parent = await start_parent(cluster)
    await cluster.reminders.pass_time(days * DAY)

    await child_of(cluster).run.delete()

    assert await code_of(read_by(parent)) == "run_not_found"


@pytest.mark.parametrize("is_awaited", [False, True])
async def test_self_start_blocks_until_fixed(cluster, is_awaited):
    async def script(self):
        successor = self.script.options(key="own")
        try:
            await (successor() if is_awaited else successor.start())
        finally:
            await workflow.step("refund", note, "refund")

    run = await start_parent(cluster, script)
    await reaches(run, "blocked")
    assert "starts its own run" in (await run.status()).problem
    assert effects == []

    deployed["script"] = lambda self: self.part.options(key="own")(0)
    await run.retry()
    assert await run.result() == 0


def own_run(self):
    return self.context.grain(Order, self.context.identity).script.options(key="own")


async def test_computed_own_start_gets_run_and_warns(cluster):
    async def script(self):
        started = await own_run(self).start()
        await workflow.wait("read")
        return started.id

    with capture_logs() as logs:
        run = await start_parent(cluster, script)
    await evict(cluster)

    assert await read_by(run) == run.id
    assert any("workflow.restart" in line["event"] for line in logs)
    await cluster.reminders.pass_time(8 * DAY)
    assert await cluster.reminders.store.of_grain(run._name.key_form) == []


async def awaits_own_call(self):
    await own_run(self)()


async def awaits_own_result(self):
    await (await own_run(self).start()).result()


async def starts_through_self(self):
    await self.script.options(key="other").options(key="own").start()


@pytest.mark.parametrize("script", [awaits_own_call, awaits_own_result, starts_through_self])
async def test_own_start_stays_blocked(cluster, script):
    run = await start_parent(cluster, script)
    await reaches(run, "blocked")

    await run.retry()

    status = await run.status()
    assert (status.state, "starts its own run" in status.problem) == ("blocked", True)


async def test_blocked_own_start_continues_only_on_retry(cluster):
    async def computed(self):
        return (await own_run(self).start()).id

    run = await start_parent(cluster, starts_through_self)  # stores what 0.5.0 stored for a computed address
    await reaches(run, "blocked")
    deployed["script"] = computed
    (workflows,) = (one for one in cluster.extensions if isinstance(one, Workflows))

    for deployment in ("upgrade", "next"):
        workflows.hosts["order.script"].deployment = deployment
        await run._grain.resume_if_fixed()
        status = await run.status()
        assert (status.state, "call `retry()`" in status.problem) == ("blocked", True)

    await run.retry()
    assert await run.result() == run.id


async def test_step_starting_own_run_gets_it(cluster):
    async def start_again() -> str:
        return (await cluster.grain(Order, "17").script.options(key="own").start()).id

    run = await start_parent(cluster, lambda _: workflow.step("start", start_again))

    assert await run.result() == run.id


@pytest.mark.gate
def test_result_is_retained_for_unreadable_parent():
    async def scenario():
        async with Cluster("shop", kinds=[Order]) as cluster:
            parent = await start_parent(cluster)

            with unreadable(cluster, parent):
                await cluster.reminders.pass_time(8 * DAY)
            await asyncio.sleep(60)  # the backoff after a failed activation

            assert await code_of(child_of(cluster).run.status()) == "run_not_found"
            assert await read_by(parent) == 1

    virtual_clock.run(scenario())


async def test_deleted_parent_retains_no_result(cluster):
    parent = await start_parent(cluster)
    await parent.terminate()
    await parent.delete()

    await cluster.reminders.pass_time(8 * DAY)

    assert not await jobs_of_child(cluster)


async def test_parent_beyond_watcher_limit_gets_result(cluster, monkeypatch):
    monkeypatch.setattr("dbgrains.workflows.runs.run_grain.WATCHERS_MAX", 1)
    parents = [await start_parent(cluster, lambda self: child_of(self.context)(1), name) for name in "ab"]

    await cluster.reminders.pass_time(DAY)

    assert [await parent.result() for parent in parents] == [1, 1]
    assert effects == [1]
