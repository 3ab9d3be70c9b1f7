"""Cancellations and timeouts abandon no step, and skip no cleanup."""

import asyncio
import gc
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    GrainError,
    workflow,
)
from dbgrains.testing import virtual_clock
from dbgrains.testing.waiting import until
from dbgrains.workflows.operations.history import read_history
from tests.unit.workflows.shop import (
    DAY,
    Account,
    Order,
    broken,
    code_of,
    deployed,
    effects,
    evict,
    gates,
    note,
    reaches,
    start,
)


async def test_running_debit_is_awaited_and_refunded(cluster: Cluster) -> None:
    gates["debit"], ada = asyncio.Event(), cluster.grain(Account, "ada")
    run = await cluster.grain(Order, "17").fulfil.start(ada, 500)
    await until(lambda: effects)

    assert await run.cancel()
    gates["debit"].set()

    with pytest.raises(GrainError, match="cancelled"):
        await run.result()
    assert await ada.get() == 1000


@pytest.mark.parametrize("is_concurrent", [False, True])
async def test_compensation_is_not_interrupted(cluster: Cluster, is_concurrent: bool) -> None:
    async def refund() -> None:
        await note("try") if effects else await broken("try")

    async def script(_: Order) -> Any:
        try:
            raise GrainError("declined")
        finally:
            refunding = workflow.step("refund", refund)
            await (asyncio.gather(refunding) if is_concurrent else refunding)
            await workflow.step("release", note, "release")

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await run.cancel()
    await cluster.reminders.pass_time(DAY)

    assert ((await run.status()).state, effects) == ("failed", ["try", "try", "release"])


async def test_timeout_does_not_abandon_grain_call(cluster: Cluster) -> None:
    async def script(self: Order) -> Any:
        async with asyncio.timeout(0.01):
            await self.context.grain(Account, "ada").debit(1)
        return await workflow.step("next", note, "next")

    gates["debit"] = asyncio.Event()
    run = await start(cluster, script)

    async def has_timed_out() -> bool:
        return bool((await read_history(cluster, run.id)).events)

    await until(has_timed_out)
    gates["debit"].set()

    assert await run.result() == "next"


@pytest.mark.slow
async def test_children_are_cancelled_and_awaited(cluster: Cluster) -> None:
    async def script(self: Order) -> Any:
        try:
            async with asyncio.TaskGroup() as group:
                for number in (1, 2):
                    group.create_task(self.part(number))
        finally:
            await workflow.step("close", note, "close")

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    gc.collect()
    assert effects == []

    await run.cancel()

    await reaches(run, "cancelled")
    assert (sorted(effects[:2]), effects[2:]) == (["undo 1", "undo 2"], ["close"])


async def cancel_during(cluster, script, step):
    gates[step] = asyncio.Event()
    run = await start(cluster, script)
    await until(lambda: step in effects)
    await run.cancel()
    gates[step].set()
    return run


async def gathered(step):
    return (await asyncio.gather(step))[0]


@pytest.mark.parametrize("wrapped", [lambda step: step, gathered, lambda step: asyncio.wait_for(step, 3600)])
async def test_running_step_returns_and_next_is_skipped(cluster, wrapped):
    async def script(_):
        receipt = await wrapped(workflow.step("charge", note, "charge"))
        try:
            await workflow.step("ship", note, "ship")
        except BaseException:
            await workflow.step("refund", note, f"refund {receipt}")
            raise

    run = await cancel_during(cluster, script, "charge")

    assert (await code_of(run.result()), effects) == ("run_cancelled", ["charge", "refund charge"])


async def test_normally_entered_finally_finishes(cluster):
    async def script(self):
        try:
            await workflow.step("work", note, "work")
        finally:
            await workflow.step("unlock", note, "unlock")
            await asyncio.gather(workflow.step("close", note, "close"))
            await self.part(0)
        await workflow.step("more", note, "more")

    run = await cancel_during(cluster, script, "work")

    assert (await code_of(run.result()), effects) == ("run_cancelled", ["work", "unlock", "close", 0])


async def test_overlapping_steps_do_not_defer(cluster):
    async def script(self):
        await asyncio.gather(workflow.step("slow", note, "slow"), poll(self))

    gates["slow"] = asyncio.Event()
    run = await cancel_during(cluster, script, "poll")
    gates["slow"].set()

    assert (await code_of(run.result()), effects) == ("run_cancelled", ["slow", "poll"])


async def poll(_):
    while await workflow.step("poll", note, "poll"):
        pass


async def test_loop_of_steps_is_cancelled(cluster):
    run = await cancel_during(cluster, poll, "poll")

    assert (await code_of(run.result()), effects) == ("run_cancelled", ["poll"])


def test_works_on_member_started_in_except():
    async def main():
        async with Cluster("shop", kinds=[Order]) as cluster:
            return await code_of((await cancel_during(cluster, poll, "poll")).result())

    try:
        raise ImportError("uvloop")
    except ImportError:
        assert virtual_clock.run(main()) == "run_cancelled"


async def test_run_is_cancelled_only_once(cluster):
    async def script(_):
        with suppress(asyncio.CancelledError):
            await workflow.wait("never")
        return await workflow.wait("go")

    run = await start(cluster, script)
    await run.cancel()
    await run.cancel()
    await run.signal("go", 1)

    assert (await run.result(), await run.cancel()) == (1, False)


async def test_failing_sibling_spares_compensation(cluster):
    async def book():
        try:
            raise GrainError("sold out")
        finally:
            await workflow.options(attempts=8).step("refund", broken, "refund")

    async def script(_):
        async with asyncio.TaskGroup() as group:
            group.create_task(book())
            await workflow.wait("never", timeout=timedelta(seconds=5))

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)

    assert ((await run.status()).state, effects) == ("failed", ["refund"] * 8)


async def test_leftover_task_is_cancelled_after_timeout(cluster):
    async def heartbeat():
        async with asyncio.timeout(0.001):
            await workflow.step("beat", note, "beat")
        await workflow.wait("never")

    async def script(_):
        deployed["task"] = asyncio.create_task(heartbeat())
        await asyncio.sleep(0.002)
        effects.append("returns")

    gates["beat"] = asyncio.Event()
    run = await start(cluster, script)
    await until(lambda: "returns" in effects)
    gates["beat"].set()

    await reaches(run, "done")


async def test_termination_leaves_children_running(cluster):
    run = await start(cluster, lambda self: self.part(1))
    await reaches(run, "waiting")

    await run.terminate()
    await cluster.reminders.pass_time(DAY)

    assert (await code_of(run.result()), effects) == ("run_cancelled", [1])


async def test_context_manager_exit_runs(cluster):
    async def script(_):
        async with AsyncExitStack() as stack:
            stack.push_async_callback(workflow.step, "unlock", note, "unlock")
            await workflow.step("work", note, "work")
        await workflow.step("more", note, "more")

    run = await cancel_during(cluster, script, "work")

    assert (await code_of(run.result()), effects) == ("run_cancelled", ["work", "unlock"])


async def test_timeout_between_cleanup_attempts_applies(cluster):
    async def refund() -> None:
        await (note if "back" in effects else broken)("refund")

    async def script(_):
        with suppress(TimeoutError):
            async with asyncio.timeout(60):
                try:
                    raise GrainError("declined")
                except GrainError:
                    await workflow.options(attempts=100).step("refund", refund)
                await workflow.step("charge", note, "charge")

    run = await start(cluster, script)
    await cluster.reminders.pass_time(timedelta(minutes=2))
    effects.append("back")
    await cluster.reminders.pass_time(DAY)
    await run.result()

    assert effects[-2:] == ["back", "refund"]
