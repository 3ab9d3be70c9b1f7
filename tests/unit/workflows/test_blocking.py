"""Bugs, changed code and crashes stop a run without ending it."""

import asyncio
import sys
from contextlib import suppress
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    Grain,
    Reminders,
    WorkflowBlockedError,
    workflow,
)
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.waiting import until
from tests.unit.workflows.shop import (
    DAY,
    Account,
    Order,
    crash,
    deployed,
    effects,
    evict,
    gates,
    note,
    reaches,
    start,
)


def charge_and_wait(name: str, *, checks: bool = False) -> Any:
    async def script(_: Order) -> Any:
        if checks and workflow.patched("check"):
            await workflow.step("check", note, "check")
        await workflow.step(name, note, "charge")
        await workflow.wait("go")

    return script


async def test_renamed_step_blocks_until_reverted(cluster: Cluster) -> None:
    run = await start(cluster, charge_and_wait("charge"))
    await reaches(run, "waiting")
    await evict(cluster)

    deployed["script"] = charge_and_wait("pay")
    await run.signal("go")
    with pytest.raises(WorkflowBlockedError, match=r"'charge'.*'pay'"):
        await run.result()
    deployed["script"] = charge_and_wait("charge")
    assert await run.retry()

    assert (await run.result(), effects) == (None, ["charge"])


async def test_blocked_runs_share_log_lines(cluster, caplog, monkeypatch):
    monkeypatch.setattr("dbgrains.logs.log_summary.INTERVAL_MIN_S", 3600)
    runs = [await start(cluster, charge_and_wait("charge")) for _ in range(3)]
    for run in runs:
        await reaches(run, "waiting")
    await evict(cluster)

    deployed["script"] = charge_and_wait("pay")
    for run in runs:
        await run.signal("go")
        await reaches(run, "blocked")
    cluster.system.summary.close()

    first, others = [one.message for one in caplog.records if "workflow blocked" in one.message]
    assert runs[0].id in first
    assert "more=2" in others


async def test_patch_applies_only_to_new_runs(cluster: Cluster) -> None:
    old = await start(cluster, charge_and_wait("charge"))
    await reaches(old, "waiting")
    new = await start(cluster, charge_and_wait("charge", checks=True))
    await reaches(new, "waiting")
    await evict(cluster)

    for run in (old, new):
        await run.signal("go")
        await run.result()

    assert effects == ["charge", "check", "charge"]


async def test_bug_blocks_until_fixed(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        return deployed[await workflow.step("charge", note, "price")]

    run = await start(cluster, script)
    with pytest.raises(WorkflowBlockedError, match="KeyError"):
        await run.result()
    deployed["price"] = 5
    assert await run.retry()

    assert (await run.result(), effects) == (5, ["price"])


async def test_reordered_loop_swaps_no_results(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        for item in deployed["items"]:
            await workflow.step("reserve", note, item)
            await workflow.wait("go")

    deployed["items"] = ["tea", "cups"]
    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    deployed["items"].reverse()
    await run.signal("go")

    assert ((await run.status()).state, effects) == ("blocked", ["tea"])
    assert await run.terminate()
    assert (await run.status()).state == "cancelled"


@pytest.mark.gate
async def test_crash_looping_run_pauses(cluster: Cluster) -> None:
    async def kill() -> None:
        effects.append("kill")
        crash(cluster, "order.script")
        await asyncio.Event().wait()

    async def script(_: Order) -> Any:
        await workflow.step("render", kill)

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)

    assert (await run.status()).state == "paused"
    assert 4 <= len(effects) <= 16


async def reads_state(self: Order) -> Any:
    return self.status.value


async def uses_a_thread(_: Order) -> Any:
    await asyncio.to_thread(effects.append, "thread")


async def uses_the_cluster(_: Order) -> Any:
    await deployed["cluster"].grain(Account, "ada").debit(1)


async def races_coroutines(_: Order) -> Any:
    with suppress(StopIteration):
        await next(iter(asyncio.as_completed([workflow.step("a", note, 1)])))


async def spins(_: Order) -> Any:
    while True:
        await asyncio.sleep(0)


async def returns_no_data(_: Order) -> Any:
    try:
        await workflow.step("open", object)
    except BaseException:
        await workflow.step("undo", note, "undo")
        raise


@pytest.mark.parametrize(
    "script",
    [
        reads_state,
        uses_a_thread,
        uses_the_cluster,
        races_coroutines,
        spins,
        returns_no_data,
    ],
)
async def test_misuse_blocks_without_effect(cluster, script, monkeypatch):
    monkeypatch.setattr("dbgrains.workflows.replay.loop.CALLBACKS_MAX", 1000)
    deployed["cluster"] = cluster
    await cluster.grain(Account, "ada").get()

    run = await start(cluster, script)

    with pytest.raises(WorkflowBlockedError):
        await run.result()
    assert effects == []


async def test_same_deployment_replays_only_on_retry(cluster, caplog):
    async def script(_):
        effects.append("post")
        sys.exit("bug")

    run = await start(cluster, script)
    await evict(cluster)
    await cluster.reminders.pass_time(30 * DAY)
    await run.signal("go")
    with pytest.raises(WorkflowBlockedError):
        await run.result()
    assert ((await run.status()).state, effects) == ("blocked", ["post"])
    assert [one.levelname for one in caplog.records if "workflow blocked" in one.message] == ["ERROR"]

    await run.retry()
    assert effects == ["post", "post"]


@pytest.mark.gate
def test_newer_deployment_resumes_runs():
    async def scenario(sim):
        await sim.open_database()
        old = await sim.add_member("old")
        for _ in range(5):
            await old.process.run(start(old.cluster, lambda _: workflow.step("ship", note, deployed["carrier"])))
        await asyncio.sleep(1)
        deployed["carrier"] = "post"
        await sim.add_member("new")
        await asyncio.sleep(4)
        await old.leave()
        await until(lambda: effects == ["post"] * 5)

    Simulation(Stage(kinds=lambda _: [Order], extensions=lambda _: [Reminders()]), seed=1).run(scenario)


@pytest.mark.parametrize("is_wrapped", [False, True])
async def test_compensated_bug_fails_run(cluster, is_wrapped):
    async def script(_):
        try:
            return deployed["carrier"]
        except KeyError as error:
            await asyncio.gather(workflow.step("refund", note, "refund"))
            if is_wrapped:
                raise RuntimeError("refunded") from error
            raise

    await reaches(await start(cluster, script), "failed")


async def test_fix_does_not_mistake_refund_for_step(cluster):
    async def script(self):
        buyer = self.context.grain(Account, "ada")
        try:
            await buyer.credit(deployed["cashback"])
        except KeyError:
            await buyer.credit(500)
            await workflow.wait("go")
            raise
        await workflow.wait("go")
        await workflow.step("ship", note, "ship")

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    deployed["cashback"] = 5
    await run.signal("go")

    assert ((await run.status()).state, effects) == ("blocked", [])


async def test_single_step_may_change_its_arguments(cluster):
    async def script(_):
        return [await workflow.step("ask", note, deployed["prompt"]), await workflow.wait("go")]

    deployed["prompt"] = "Hello"
    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    deployed["prompt"] = "Hello."
    await run.signal("go")

    assert await run.result() == ["Hello", None]


@pytest.mark.parametrize("ends_while_blocked", [False, True])
async def test_retry_does_not_duplicate_running_step(cluster, ends_while_blocked):
    async def script(_):
        charge = asyncio.create_task(workflow.step("charge", note, "charge"))
        return deployed[await workflow.wait("go")] + await charge

    gates["charge"] = asyncio.Event()
    run = await start(cluster, script)
    await run.signal("go", "fix")
    if ends_while_blocked:
        gates["charge"].set()
        await evict(cluster)
    deployed["fix"] = "one "
    assert await run.retry()
    gates["charge"].set()

    assert (await run.result(), effects) == ("one charge", ["charge"])


@pytest.mark.gate
def test_swapped_parameters_block_run():
    class Old(Grain, kind="bank"):
        @workflow
        async def transfer(self, payer: str, payee: str) -> None:
            await workflow.wait("go")

    class New(Grain, kind="bank"):
        @workflow
        async def transfer(self, payee: str, payer: str) -> None:
            await workflow.wait("go")
            await workflow.step("debit", note, payer)

    versions = [Old]

    async def scenario(sim):
        await sim.open_database()
        old = await sim.add_member("old")
        started = await old.process.run(old.cluster.grain(Old, "1").transfer.start("ada", "bob"))
        old.crash()
        versions.append(New)
        new = await sim.add_member("new")
        await sim.sleep(10)
        run = new.cluster.workflow(started.id)

        await new.process.run(run.signal("go"))

        with pytest.raises(WorkflowBlockedError, match="Restore their order"):
            await new.process.run(run.result())

    Simulation(Stage(kinds=lambda _: versions[-1:], extensions=lambda _: [Reminders()])).run(scenario)
    assert effects == []


MISTAKES = {
    "cannot use `self.context.cluster`": lambda self: self.context.cluster,
    "cannot use `self.context.token`": lambda self: self.context.token,
    "cannot use `self.fee`": lambda self: setattr(self, "fee", 0),
    "argument 'status': Expected `str`": lambda self: self.set_status(5),
    "a thread cannot be interrupted": lambda _: workflow.options(timeout=5).step("a", lambda: effects.append("a")),
    "a grain call is never abandoned": lambda self: workflow.options(timeout=5).step("a", self.send_mail),
    "Call it without `workflow.step`": lambda self: workflow.step("a", self.part, 0),
    "workflow.wait: name": lambda _: workflow.wait(""),
    "call_id is only available inside": lambda _: workflow.call_id,
    "create tasks with `asyncio.create_task`": lambda _: asyncio.Task(workflow.step("a", note, "a")),
}


@pytest.mark.parametrize("message", MISTAKES)
async def test_blocked_run_names_mistake(cluster, message):
    run = await start(cluster, MISTAKES[message])

    with pytest.raises(WorkflowBlockedError, match=message):
        await run.result()
    assert effects == []


async def test_changed_result_type_blocks_until_reverted(cluster):
    async def as_string() -> str:
        return await note("A1")

    async def as_number() -> int:
        return await note(1)

    async def script(_):
        seat = await workflow.step("book", deployed["book"])
        await workflow.wait("go")
        return seat

    deployed["book"] = as_string
    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)

    deployed["book"] = as_number
    await run.signal("go")
    with pytest.raises(WorkflowBlockedError, match="result of step 'book' no longer has its type"):
        await run.result()
    deployed["book"] = as_string
    await run.retry()

    assert (await run.result(), effects) == ("A1", ["A1"])
