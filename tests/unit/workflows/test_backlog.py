"""The limits on running runs, steps, replays and the starts of children."""

import asyncio
import gc
import weakref
from contextlib import suppress
from datetime import timedelta
from functools import wraps

import pytest

from dbgrains import Cluster, ConfigError, Grain, reentrant, workflow
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.jobs.queue import routing
from dbgrains.testing import virtual_clock
from dbgrains.workflows.runs import host, member_limits
from tests.unit.workflows.shop import code_of, crash, deployed, effects, gates, note

LIMIT = 4


async def work(seconds: float = 20) -> None:
    """Records the number of steps in flight."""
    deployed["working"] = deployed.get("working", 0) + 1
    effects.append(deployed["working"])
    try:
        await asyncio.sleep(seconds)
    finally:
        deployed["working"] -= 1


class Bill(Grain):
    @workflow
    async def run(self, script: str) -> None:
        await deployed[script](self)

    @workflow(steps_max=1, keep=timedelta(minutes=5))
    async def narrow(self, script: str) -> None:
        await deployed[script](self)

    @workflow(steps_max=25 * LIMIT)
    async def wide(self, script: str) -> None:
        await deployed[script](self)

    async def charge(self) -> None:
        await work()

    @reentrant
    async def lock(self) -> None:
        await deployed["lock"].acquire()

    @reentrant
    async def unlock(self) -> None:
        deployed["lock"].release()

    async def await_run(self) -> None:
        await self.context.cluster.grain(Bill, "other").run("sleeper")


def in_cluster(test):
    """Runs a test on a virtual clock, with its cluster in `deployed`."""

    async def main(arguments):
        async with Cluster("shop", kinds=[Bill]) as deployed["cluster"], asyncio.timeout(3000):
            await test(**arguments)

    return wraps(test)(lambda **arguments: virtual_clock.run(main(arguments)))


@pytest.fixture(autouse=True)
def _low_limit(monkeypatch):
    monkeypatch.setattr(member_limits, "RUNNING_MAX", LIMIT)
    monkeypatch.setattr(routing, "RUNNING_MAX", LIMIT)


def bill(identity="1"):
    return deployed["cluster"].grain(Bill, str(identity))


async def start_many(count, script, method="run"):
    deployed[script.__name__] = script
    return [await getattr(bill(number), method).start(script.__name__) for number in range(count)]


async def finish(runs):
    for run in runs:
        await run.result()


def in_memory():
    return len(deployed["cluster"]._hosted["bill.run"].active)


async def worker(_):
    await workflow.step("work", work)


async def sleeper(_):
    await asyncio.sleep(60)
    await workflow.step("work", work)


async def caller(self):
    await asyncio.sleep(60)
    await self.charge()


async def approver(_):
    await workflow.wait("go")
    await workflow.step("work", work)


@pytest.mark.slow
@pytest.mark.parametrize("script", [sleeper, caller, approver])
@in_cluster
async def test_woken_runs_respect_limit(script):
    runs = await start_many(20, script)
    for run in runs if script is approver else ():
        await run.signal("go")
    await finish(runs)

    assert (len(effects), max(effects)) == (20, LIMIT)


@pytest.mark.slow
@pytest.mark.parametrize(("script", "count"), [(worker, 25 * LIMIT), (sleeper, 26 * LIMIT)])
@in_cluster
async def test_larger_steps_max_raises_limit(script, count):
    await finish(await start_many(count, script, "wide"))

    assert (len(effects), max(effects)) == (count, 25 * LIMIT)


@pytest.mark.slow
@in_cluster
async def test_children_respect_limit():
    async def parent(self):
        await asyncio.gather(*(self.run("worker") for _ in range(5)))

    deployed["worker"] = worker
    await finish(await start_many(LIMIT, parent))

    assert (len(effects), max(effects)) == (5 * LIMIT, LIMIT)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "peak"), [("run", 20), ("narrow", 1)])
@in_cluster
async def test_only_steps_max_limits_fan_out(method, peak):
    async def fan_out(_):
        await asyncio.gather(*(workflow.options(timeout=30).step("work", work) for _ in range(10)))

    await finish(await start_many(2, fan_out, method))

    assert (len(effects), max(effects)) == (20, peak)


@pytest.mark.parametrize("value", [0, 1.5, "3", True])
def test_steps_max_is_count(value):
    with pytest.raises(ConfigError, match="steps_max"):
        workflow(steps_max=value)


@pytest.mark.slow
@pytest.mark.parametrize("script", [sleeper, approver])
@in_cluster
async def test_stays_stored_and_rejects_no_start(script, monkeypatch):
    monkeypatch.setattr(host, "RESIDENT_MAX", 2 * LIMIT)
    runs = await start_many(30, script)
    await asyncio.sleep(60)
    for run in runs if script is approver else ():
        await run.signal("go")
    await asyncio.sleep(25)
    assert in_memory() <= 4 * LIMIT  # the resident runs, and those whose jobs are in flight

    await finish(await start_many(2 * LIMIT, worker) + runs)
    assert (len(effects), max(effects)) == (30 + 2 * LIMIT, LIMIT)


@pytest.mark.slow
@pytest.mark.parametrize(("method", "peak"), [("run", LIMIT), ("narrow", 1)])
@in_cluster
async def test_steps_can_await_sibling_runs(method, peak):
    async def await_run():
        await getattr(bill("other"), method)("sleeper")
        await work()

    async def waiter(_):
        await asyncio.sleep(60)
        await workflow.options(attempts=1, timeout=2000).step("await", await_run)

    deployed["sleeper"] = sleeper
    await finish(await start_many(10, waiter, method))

    assert (len(effects), max(effects)) == (20, peak)


@pytest.mark.gate
@in_cluster
async def test_called_grains_can_await_sibling_runs():
    async def waiter(self):
        await asyncio.sleep(60)
        await self.await_run()

    deployed["sleeper"] = sleeper
    await finish(await start_many(10, waiter))

    assert len(effects) == 10


@pytest.mark.slow
@pytest.mark.parametrize("script", [worker, sleeper])
@in_cluster
async def test_lock_waiters_let_holder_finish(script):
    async def exclusive(self):
        await asyncio.sleep(60)
        await self.lock()
        await script(self)
        await self.unlock()

    deployed["lock"] = asyncio.Lock()
    await finish(await start_many(3 * LIMIT, exclusive))

    assert effects == [1] * 3 * LIMIT


@pytest.mark.slow
@pytest.mark.parametrize("script", [worker, sleeper])
@in_cluster
async def test_functions_can_hold_lock_across_steps(script):
    lock = asyncio.Lock()

    async def release():
        lock.release()

    async def exclusive(self):
        await asyncio.sleep(60)
        await workflow.options(attempts=1, timeout=2000).step("lock", lock.acquire)
        await script(self)
        await workflow.step("unlock", release)

    await finish(await start_many(3 * LIMIT, exclusive))

    assert effects == [1] * 3 * LIMIT


@pytest.mark.slow
@pytest.mark.parametrize(("method", "peak"), [("run", 2 * LIMIT), ("narrow", 1)])
@in_cluster
async def test_stall_admits_one_more_batch(method, peak):
    async def slow(_):
        await asyncio.sleep(60)
        await workflow.step("work", work, 1.5 * member_limits.STALL_S)

    await asyncio.gather(*(run.result() for run in await start_many(4 * LIMIT, slow, method)))

    assert max(effects) == peak


@pytest.mark.gate
@in_cluster
async def test_woken_run_is_freed_without_gc():
    await start_many(1, sleeper)
    await asyncio.sleep(70)
    (grain,) = map(grain_in, deployed["cluster"]._hosted["bill.run"].active.values())
    parts = [weakref.ref(grain), weakref.ref(grain._driver)]
    del grain
    gc.disable()
    try:
        await asyncio.sleep(60)
        await finish(await start_many(1, sleeper))  # workers and queues refer to their latest call
        assert [part() for part in parts] == [None, None]
    finally:
        gc.enable()


@pytest.mark.gate
@in_cluster
async def test_task_of_step_is_freed_without_gc():
    tasks = []

    async def remember_task() -> None:
        tasks.append(weakref.ref(asyncio.current_task()))

    gc.disable()
    try:
        (run,) = await start_many(1, lambda *_: workflow.step("remember", remember_task))
        await run.result()
        await asyncio.sleep(60)
        await finish(await start_many(1, sleeper))
        assert [task() for task in tasks] == [None]
    finally:
        gc.enable()


async def occupy_the_slot():
    async def holder(_):
        await workflow.step("hold", note, "hold")

    gates["hold"] = asyncio.Event()
    await start_many(1, holder, "narrow")


@pytest.mark.parametrize("how", ["cancel", "terminate"])
@in_cluster
async def test_ending_run_cancels_queued_step(how):
    await occupy_the_slot()
    ended, other = await start_many(2, worker, "narrow")
    await getattr(ended, how)()
    assert await code_of(ended.result()) == "run_cancelled"

    gates["hold"].set()
    await other.result()
    assert effects == ["hold", 1]


@pytest.mark.slow
@in_cluster
async def test_backlog_does_not_delay_expiry():
    (ended,) = await start_many(1, worker, "narrow")
    await ended.result()
    await occupy_the_slot()
    await start_many(3 * LIMIT, worker, "narrow")
    await asyncio.sleep(6 * 60)

    assert await code_of(ended.status()) == "run_not_found"
    gates["hold"].set()


@in_cluster
async def test_timeout_cancels_queued_step():
    async def impatient(_):
        with suppress(TimeoutError):
            async with asyncio.timeout(5):
                await workflow.step("work", work)

    await occupy_the_slot()
    await finish(await start_many(1, impatient, "narrow"))

    assert effects == ["hold"]
    gates["hold"].set()


@in_cluster
async def test_queued_cleanup_survives_cancel():
    async def tidy(_):
        try:
            await asyncio.sleep(1)
        finally:
            await workflow.options(attempts=1).step("refund", note, "refund")

    await occupy_the_slot()
    (run,) = await start_many(1, tidy, "narrow")
    await asyncio.sleep(5)
    await run.cancel()
    gates["hold"].set()
    await asyncio.sleep(5)

    assert effects == ["hold", "refund"]


@in_cluster
async def test_uncertain_step_is_not_cancelled():
    (run,) = await start_many(1, worker, "narrow")
    await asyncio.sleep(1)
    crash(deployed["cluster"], "bill.narrow")
    await occupy_the_slot()
    await run.cancel()
    await asyncio.sleep(30)
    assert effects == [1, "hold"]

    gates["hold"].set()
    await run.result()
    assert effects == [1, "hold", 1]


def test_shutdown_starts_no_queued_step(caplog):
    async def brief(_):
        await workflow.step("work", work, 4)

    async def main():
        async with Cluster("shop", kinds=[Bill]) as deployed["cluster"]:
            await start_many(10, brief, "narrow")
            await asyncio.sleep(3)
            began = asyncio.get_running_loop().time()
        return asyncio.get_running_loop().time() - began

    assert virtual_clock.run(main()) < 2
    assert effects == [1]
    assert "timed out" not in caplog.text


@pytest.mark.gate
@in_cluster
async def test_crashes_lower_limit_temporarily(monkeypatch):
    monkeypatch.setattr(member_limits, "RUNNING_MIN", 1)
    runs = await start_many(LIMIT, worker)
    for _ in range(2):
        await asyncio.sleep(5)
        crash(deployed["cluster"], "bill.run")
        effects.clear()
        while not effects:
            await asyncio.sleep(0.1)
    await asyncio.sleep(2)
    assert max(effects) < LIMIT

    await finish(runs)
    effects.clear()
    await finish(await start_many(LIMIT, worker))
    assert max(effects) == LIMIT


@in_cluster
async def test_graceful_deactivations_are_no_crashes(monkeypatch, caplog):
    monkeypatch.setattr(member_limits, "RUNNING_MIN", 1)

    async def brief(_):
        await workflow.step("work", work, 4)

    runs = await start_many(20, brief, "narrow")
    crash(deployed["cluster"], "bill.narrow")  # their next activations cannot withdraw a step, which may have run
    for _ in range(10):
        await asyncio.sleep(6)
        hosted = deployed["cluster"]._hosted["bill.narrow"]
        for cell in list(hosted.active.values()):
            hosted.activator.passivate(cell)

    await finish(runs)

    assert "crash" not in caplog.text


@pytest.mark.slow
@in_cluster
async def test_long_replays_are_throttled():
    async def long(_):
        await asyncio.gather(*(workflow.step("work", work, 0) for _ in range(member_limits.SHORT_ENTRIES)))
        effects.append("replayed")
        await workflow.wait("go")

    runs = await start_many(12, long)
    await asyncio.sleep(60)
    signals, per_iteration = asyncio.gather(*(run.signal("go") for run in runs)), []
    while not signals.done():
        effects.clear()
        await asyncio.sleep(0)
        per_iteration.append(len(effects))

    assert sum(per_iteration) == 12
    assert max(per_iteration) <= member_limits.REPLAYS_MAX
