"""The check before a deployment reads stored runs, and predicts what other code does to them."""

import asyncio

import pytest
from msgspec.structs import replace

from dbgrains import Cluster, workflow
from dbgrains.backup.file_format import ExportWriter, Head, read_export
from dbgrains.backup.runs import read_run, runs_in_export
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.checks.check import RunChecker
from dbgrains.workflows.names import RunName
from tests.integration.workflows.exported_runs import FILE, Batch
from tests.unit.workflows.shop import DAY, Account, Order, deployed, effects, note, reaches, start


async def read(cluster, run):
    return await read_run(declared_state_store(cluster), RunName.parse(run.id))


async def predict(cluster, run, kinds=(Order,)):
    checker = RunChecker(Cluster("local", kinds=kinds))
    return await checker.predict(await read(cluster, run), cluster.reminders.store.now_us)


async def trial(order):
    await order.set_status("trial")
    await workflow.step(deployed.get("step", "greet"), note, deployed.get("text", "hello"))
    if deployed.get("returns"):
        return
    try:
        await asyncio.sleep(deployed.get("days", 9) * 86_400)
    finally:
        await workflow.step("close", note, "close")


@pytest.mark.parametrize(
    ("edit", "outcome", "warnings"),
    [
        ({}, "continues", 0),
        ({"days": 5}, "continues", 0),
        ({"text": "hi"}, "continues", 1),
        ({"days": 1}, "fires_timer", 0),
        ({"returns": True}, "ends", 0),
        ({"step": "welcome"}, "blocks", 0),
    ],
)
async def test_edit_is_predicted_without_effects(cluster, edit, outcome, warnings):
    run = await start(cluster, trial)
    await reaches(run, "waiting")
    await cluster.reminders.pass_time(2 * DAY)
    before = await read(cluster, run)
    deployed.update(edit)

    found = await predict(cluster, run)

    assert (found.outcome, len(found.warnings), found.partly_checked) == (outcome, warnings, False)
    assert (await read(cluster, run), effects) == (before, ["hello"])


async def test_blocked_run_resumes_only_with_fix(cluster):
    run = await start(cluster, lambda _: workflow.wait(deployed["signal"]))
    await reaches(run, "blocked")

    assert (await predict(cluster, run)).outcome == "stays_blocked"
    assert (await predict(cluster, run, kinds=[Account])).outcome == "missing"
    deployed["signal"] = "go"
    assert (await predict(cluster, run)).outcome == "resumes"


async def test_journal_is_read_in_pages(cluster, monkeypatch):
    monkeypatch.setattr("dbgrains.state.reader.SCAN_MAX", 2)
    run = await start(cluster, lambda _: workflow.wait("go"))
    for name in "abc":
        await run.signal(name)

    assert [entry.input.name for entry in (await read(cluster, run)).journal[1:]] == ["a", "b", "c"]


async def test_restart_during_read_rereads(cluster, monkeypatch):
    async def rounds(_):
        await workflow.wait("go")
        return workflow.restart()

    async def restart_and_scan(*args):
        monkeypatch.undo()
        await run.signal("go")
        await reaches(run, "waiting")
        return await type(states).scan(*args)

    run, states = await start(cluster, rounds), declared_state_store(cluster)
    monkeypatch.setattr(type(states), "scan", restart_and_scan)

    assert await read(cluster, run) == await read(cluster, run)


async def test_old_export_is_partly_checked():
    checker = RunChecker(Cluster("local", kinds=[Batch]))

    found = [await checker.predict(run, run.record.updated_us) async for run in runs_in_export(FILE)]

    assert [(one.outcome, one.partly_checked) for one in found] == [("continues", True)] * 2


@pytest.mark.parametrize("maps", [{}, {"journal": [(b"0", b"?"), (b"1", b"?")]}])
async def test_damaged_run_does_not_hide_others(tmp_path, maps):
    path, checker = tmp_path / "runs.jsonl", RunChecker(Cluster("local", kinds=[Batch]))
    with ExportWriter(path, Head(1, "batches")) as writer:
        for grain in read_export(FILE):
            writer.write(replace(grain, maps=maps) if grain.kind == "batch.ask" else grain)
        writer.finish()

    assert [(await checker.predict(run, 0)).outcome async for run in runs_in_export(path)] == [
        "unreadable",
        "continues",
    ]


async def test_immediate_restart_is_listed(cluster):
    async def restart(_):
        return workflow.restart()

    run = await start(cluster, lambda _: asyncio.sleep(3600))
    deployed["script"] = restart

    assert "restarts" in (await predict(cluster, run)).detail
