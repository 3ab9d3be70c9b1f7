"""Edits of timers and waits change the future of a run, but not its past."""

import asyncio

import pytest
from msgspec.structs import replace

from dbgrains import workflow
from dbgrains.workflows.runs.store import Change
from tests.unit.workflows.shop import DAY, deployed, effects, evict, note, reaches, start


@pytest.mark.parametrize(("days", "is_woken", "ends_on"), [(9, False, 9), (3, True, 3), (3, False, 6)])
async def test_pending_sleep_gets_its_new_duration(cluster, days, is_woken, ends_on):
    async def script(_):
        await asyncio.sleep(deployed.get("days", 6) * 86_400)
        await workflow.step("end", note, "end")

    run = await start(cluster, script)
    deployed["days"] = days
    await evict(cluster)
    if is_woken:
        await run.signal("other")

    await cluster.reminders.pass_time((ends_on - 0.5) * DAY)
    assert effects == []
    await cluster.reminders.pass_time(DAY)
    assert effects == ["end"]


async def auction(_):
    try:
        bid = await workflow.wait("bid", deployed.get("type", int), timeout=deployed.get("days", 4) * DAY)
    except TimeoutError:
        bid = None
    await workflow.wait("close")
    return bid


async def close_after_edit(cluster, *, bid_on_day, **edit):
    run = await start(cluster, auction)
    await cluster.reminders.pass_time(bid_on_day * DAY)
    await run.signal("bid", 70)
    deployed.update(edit)
    await evict(cluster)
    await run.signal("close")
    return run


@pytest.mark.parametrize(("bid_on_day", "days", "result"), [(3, 1, 70), (5, 9, None)])
async def test_new_timeout_spares_past_wait(cluster, bid_on_day, days, result):
    run = await close_after_edit(cluster, bid_on_day=bid_on_day, days=days)

    assert await run.result() == result


async def test_retyped_signal_blocks_until_rollback(cluster):
    run = await close_after_edit(cluster, bid_on_day=3, type=str)
    await reaches(run, "blocked")
    assert "the signal 'bid'" in (await run.status()).problem

    del deployed["type"]
    await run.retry()

    assert await run.result() == 70


@pytest.mark.parametrize(
    ("edit", "warns"), [({}, False), ({"days": 9}, False), ({"days": 1}, True), ({"type": str}, True)]
)
async def test_0_4_0_entry_only_warns(cluster, monkeypatch, caplog, edit, warns):
    def append_as_0_4_0(change, entry, append=Change.append):
        decision = replace(entry.decision, is_exact=False, fired_before=[], fired_after=[], taken=[])
        append(change, replace(entry, decision=decision))

    monkeypatch.setattr(Change, "append", append_as_0_4_0)

    run = await close_after_edit(cluster, bid_on_day=3, **edit)

    assert (await run.status()).state != "blocked"
    assert ("dbgrains 0.4.0 has recorded" in caplog.text) == warns


async def test_past_wait_cannot_take_ignored_signal(cluster):
    async def script(_):
        await workflow.wait(deployed.get("name", "bid"))
        await workflow.wait("close")

    run = await start(cluster, script)
    await run.signal("offer")
    deployed["name"] = "offer"
    await evict(cluster)
    await run.signal("close")

    await reaches(run, "blocked")


async def test_added_timeout_cannot_replace_equal_one(cluster):
    async def script(_):
        async with asyncio.timeout(deployed.get("seconds")):
            await asyncio.wait([asyncio.Future()], timeout=60)
        await workflow.wait("close")

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)
    deployed["seconds"] = 60
    await evict(cluster)
    await run.signal("close")

    await reaches(run, "blocked")


async def remind_all(_):
    async def remind(name, days):
        await asyncio.sleep(days * 86_400)
        await workflow.step("remind", note, name)

    await asyncio.gather(*(remind(name, days) for name, days in deployed["days"].items()))
    await workflow.wait("close")


@pytest.mark.parametrize(
    "days",
    [
        pytest.param({"ada": 4, "bob": 2, "eve": 4}, id="same sum"),
        pytest.param({"ada": 1, "bob": 5, "eve": 3}, id="last two exchanged"),
        pytest.param({"eve": 5, "ada": 2, "bob": 3}, id="reordered branches"),
    ],
)
async def test_equal_durations_wake_recorded_branches(cluster, days):
    deployed["days"] = {"ada": 2, "bob": 3, "eve": 5}
    run = await start(cluster, remind_all)
    await cluster.reminders.pass_time(6 * DAY)
    deployed["days"] = days
    await evict(cluster)
    await run.signal("close")

    await run.result()
    assert effects == ["ada", "bob", "eve"]
