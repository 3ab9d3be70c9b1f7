"""`pass_time` returns only when a test can see what the runs have done. `Cluster.pass_time` also replays them."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import ConfigError, SyncCluster, workflow
from dbgrains.backends.postgres.transaction import PostgresTransaction
from dbgrains.backends.postgres.write_statement import WriteStatement
from dbgrains.testing import cluster_of
from dbgrains.testing.waiting import until
from tests.unit.workflows.shop import DAY, Order, deployed, effects, note, start


@pytest.mark.parametrize("is_batched", [True, False])
async def test_waits_for_commit_reply(cluster, monkeypatch, is_batched):
    committer, method = (WriteStatement, "run") if is_batched else (PostgresTransaction, "end")
    commit = getattr(committer, method)
    if not is_batched:
        monkeypatch.setattr("dbgrains.backends.postgres.state.needs_transaction", lambda _: True)

    async def reply_late(*arguments, **options):
        saved = await commit(*arguments, **options)
        await asyncio.sleep(0.3)  # the latency of the reply
        return saved

    async def script(_):
        await workflow.step("work", note, "work")

    monkeypatch.setattr(committer, method, reply_late)
    run = await start(cluster, script)

    await cluster.reminders.pass_time(DAY)

    assert (await run.status()).state == "done"


async def email_then_wait(_):
    effects.append("email")  # outside a step, so it counts the executions
    await workflow.step("work", note, "work")
    await workflow.wait("confirmed")


async def finish(run):
    await run.signal("confirmed")
    await run.result()


@pytest.mark.parametrize(("skips", "emails"), [([DAY], 2), ([DAY, DAY], 2), ([15], 2), ([9], 1), ([8, 8], 2)])
async def test_replays_a_run_that_has_waited_for_ten_seconds(cluster, skips, emails):
    run = await start(cluster, email_then_wait)

    for time in skips:
        await cluster.pass_time(time)
    await finish(run)

    assert (effects.count("email"), effects.count("work")) == (emails, 1)


async def test_the_reminders_pass_time_replays_nothing(cluster):
    run = await start(cluster, email_then_wait)

    await cluster.reminders.pass_time(DAY)
    await finish(run)

    assert effects == ["email", "work"]


@pytest.mark.parametrize(("sleep_s", "executions"), [(3600, 4), (6, 1)])
async def test_replays_between_the_timers_of_one_skip(cluster, sleep_s, executions):
    async def script(_):
        effects.append("email")
        for _ in range(3):
            await asyncio.sleep(sleep_s)

    run = await start(cluster, script)

    await cluster.pass_time(DAY)

    assert (await run.status()).state == "done"
    assert len(effects) == executions


async def test_the_timers_of_another_run_do_not_keep_a_run_in_memory(cluster):
    async def script(order):
        if order.context.identity != "busy":
            await email_then_wait(order)
            return
        for _ in range(5):
            await asyncio.sleep(5)

    run = await start(cluster, script)
    await cluster.grain(Order, "busy").script.start()

    await cluster.pass_time(20)
    await finish(run)

    assert effects.count("email") == 2


async def test_replays_a_parent_and_its_child_while_the_test_awaits_the_result(cluster):
    async def script(order):
        effects.append(order.context.identity == "child")
        if order.context.identity == "child":
            await asyncio.sleep(3600)
        else:
            await order.context.grain(Order, "child").script()

    run = await start(cluster, script)
    result = asyncio.create_task(run.result())

    await cluster.pass_time(DAY)
    await result

    assert effects == [False, True, True, False]


async def test_replays_an_awaited_run(cluster):
    async def script(_):
        effects.append("email")
        await asyncio.sleep(3600)
        return await workflow.step("work", note, "work")

    deployed["script"] = script
    result = asyncio.create_task(cluster.grain(Order, "17").script())
    await until(cluster.runs(Order.script, state="waiting").count)

    await cluster.pass_time(DAY)

    assert (await result, effects) == ("work", ["email", "email", "work"])


@pytest.mark.parametrize(("time", "emails"), [(timedelta(minutes=10), 1), (timedelta(hours=1), 2)])
async def test_a_run_with_a_long_journal_stays_longer(cluster, time, emails):
    run = await start(cluster, email_then_wait)
    for _ in range(100):
        await run.signal("other")

    await cluster.pass_time(time)
    await finish(run)

    assert effects.count("email") == emails


@pytest.mark.gate
async def test_a_client_replays_the_runs_of_all_members():
    deployed["script"] = email_then_wait
    async with cluster_of(2, kinds=[Order], client=True) as cluster:
        runs = [await cluster.client.grain(Order, str(number)).script.start() for number in range(6)]

        await cluster.client.pass_time(DAY)
        for run in runs:
            await finish(run)

    assert (effects.count("email"), effects.count("work")) == (12, 6)


def test_a_sync_cluster_replays():
    deployed["script"] = email_then_wait
    with SyncCluster("test", kinds=[Order]) as cluster:
        run = cluster.grain(Order, "17").script.start()

        cluster.pass_time(DAY)
        run.signal("confirmed")
        run.result()

    assert effects == ["email", "work", "email"]


@pytest.mark.parametrize("time", [-1, "3 days", None, float("inf")])
async def test_rejects_an_invalid_time(cluster, time):
    with pytest.raises(ConfigError, match="pass_time: time is"):
        await cluster.pass_time(time)
