"""`workflow.limit` on one member. tests/simulation/workflows/test_cluster_limit.py has crashes and rates."""

import asyncio
import math
from datetime import timedelta
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from structlog.testing import capture_logs

from dbgrains import ConfigError, GrainError, StorageUnavailableError, workflow
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.turns.queries import method_turns
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.management.member.call_meter import CallMeter
from dbgrains.state.session import session_of
from dbgrains.workflows.cluster_limit.updates import Action, UpdateQueue
from dbgrains.workflows.records import Ending
from dbgrains.workflows.replay.claims import QUEUED_MAX
from dbgrains.workflows.runs.store import Change
from dbgrains.workflows.runs.transitions import LOSSES_MAX
from tests.support.waiting import until
from tests.unit.workflows.shop import DAY, Order, crash, deployed, effects, evict, note, reaches, start

WAITS = "it waits for the limit 'carrier'"


def number_of_run():
    return int(workflow.run_id.rpartition("/")[2])


async def hold(self):
    async with workflow.limit(deployed.get("name", "carrier"), concurrency=deployed.get("concurrency", 1)):
        await workflow.step("enter", note, number_of_run())
        await workflow.wait("leave")


async def start_all(cluster, numbers, script=hold):
    """Start a run for each number, once the limit has the request of the previous one."""
    deployed["script"] = script
    runs = []
    for number in numbers:
        runs.append(await cluster.grain(Order, "17").script.options(key=str(number)).start())
        await settle(cluster)
    return runs


async def settle(cluster):
    await cluster.reminders.pass_time(timedelta(milliseconds=1))


async def has_entered(*expected):
    await until(lambda: len(effects) >= len(expected))
    assert effects == list(expected)


async def is_forgotten(cluster, name="carrier"):
    """The limit has no reminder or job. It sets one whenever it has a holder, and deletes it with its state."""
    store = REMINDERS.for_system(cluster.system).store

    async def is_empty():
        return not await store.of_grain(f"dbgrains.limit/{name}")

    return await until(is_empty)


async def test_runs_enter_in_order(cluster):
    deployed["concurrency"] = 2
    runs = await start_all(cluster, range(5))
    await has_entered(0, 1)
    await reaches(runs[0], "waiting")
    assert [(await run.status()).problem for run in runs] == ["", "", WAITS, WAITS, WAITS]
    assert (await runs[2].status()).state == "waiting"

    for number, run in enumerate(runs):
        await run.signal("leave")
        await has_entered(*range(min(number + 3, 5)))

    assert await is_forgotten(cluster)


def pause_writes(cluster, monkeypatch):
    """Hold the limit's writes until `resume` is set. Then each of `errors` fails one of them, before or after it."""
    cell = cluster._hosted["dbgrains.limit"].active["carrier"]
    store = session_of(grain_in(cell)).store
    original = type(store).write
    paused = SimpleNamespace(writes=[], errors=[], resume=asyncio.Event(), calls=lambda: method_turns(cell))

    async def write(self, activation, version, write):
        if activation is not cell:
            return await original(self, activation, version, write)
        paused.writes.append(write)
        await paused.resume.wait()
        error = paused.errors.pop(0) if paused.errors else None
        reply = None if error == "before" else await original(self, activation, version, write)
        if error:
            raise StorageUnavailableError("no reply")
        return reply

    monkeypatch.setattr(type(store), "write", write)
    # The first job of a queue would record its start, and so reach the limit's method only after the paused write.
    monkeypatch.setattr("dbgrains.jobs.queue.starts.is_tracked", lambda *_, **__: False)
    return paused


async def arrive(cluster, paused, number):
    running = len(paused.calls())
    await cluster.grain(Order, "17").script.options(key=str(number)).start()
    await until(lambda: len(paused.calls()) > running and paused.writes)


@pytest.mark.parametrize("error", [None, "before", "after"])
async def test_waiting_calls_share_commit(cluster, monkeypatch, error):
    deployed["concurrency"] = 4
    await start_all(cluster, [0])
    await has_entered(0)
    paused = pause_writes(cluster, monkeypatch)
    for number in range(1, 6):
        await arrive(cluster, paused, number)
    assert effects == [0]

    paused.errors = [None, error]
    paused.resume.set()
    await cluster.reminders.pass_time(timedelta(seconds=30))

    await until(lambda: len(effects) == 4)
    limit = grain_in(cluster._hosted["dbgrains.limit"].active["carrier"])
    assert (limit.usage.value.slots_taken, await limit.holders.count(), await limit.waiting.count()) == (4, 4, 2)
    assert error or (len(paused.writes), sorted(effects)) == (2, [0, 1, 2, 3])


async def test_release_overtakes_requests(cluster, monkeypatch):
    monkeypatch.setattr("dbgrains.workflows.cluster_limit.updates.UPDATES_MAX", 2)
    (holder,) = await start_all(cluster, [0])
    await reaches(holder, "waiting")
    paused = pause_writes(cluster, monkeypatch)
    for number in range(1, 5):
        await arrive(cluster, paused, number)
    await holder.signal("leave")
    await until(lambda: len(paused.calls()) == 5)

    paused.resume.set()

    await has_entered(0, 1)
    assert "holders" in paused.writes[1].maps


@pytest.mark.gate
async def test_request_during_deletion_is_retried(cluster, monkeypatch):
    (holder,) = await start_all(cluster, [0])
    await reaches(holder, "waiting")
    paused = pause_writes(cluster, monkeypatch)
    await holder.signal("leave")
    await until(lambda: paused.writes)
    assert paused.writes[0].forgets
    meter = CallMeter(cluster.system, cluster.kinds.values())
    meter.figures()
    for number in (1, 2):
        await arrive(cluster, paused, number)

    with capture_logs() as logs:
        paused.resume.set()
        await until(lambda: len(effects) == 2)

    assert [log for log in logs if log["log_level"] in ("warning", "error")] == []
    measured_s = meter.figures().measured_s
    await until(lambda: meter.figures().measured_s != measured_s)
    assert {row.errors_per_s for row in meter.figures().methods if row.method == "request"} == {0}
    meter.stop()


async def test_names_are_independent(cluster):
    async def script(self):
        async with workflow.limit(f"tenant/{number_of_run() % 2} ü", concurrency=1):
            await workflow.step("enter", note, number_of_run())
            await workflow.wait("leave")

    await start_all(cluster, [0, 2, 1], script)

    await has_entered(0, 1)


async def terminate_and_delete(run):
    await run.terminate()
    await run.delete()


@pytest.mark.parametrize("end", [lambda run: run.cancel(), lambda run: run.terminate(), terminate_and_delete])
async def test_ended_runs_return_slot_and_leave_queue(cluster, end):
    holder, waiter, last = await start_all(cluster, range(3))
    await evict(cluster)

    await end(waiter)
    await end(holder)

    await has_entered(0, 2)
    await end(last)
    assert await is_forgotten(cluster)


async def test_restart_returns_slot(cluster):
    async def script(self):
        async with workflow.limit("carrier", concurrency=1):
            await workflow.step("enter", note, number_of_run())
            await workflow.wait("leave")
            return workflow.restart()

    first, second = await start_all(cluster, range(2), script)

    await first.signal("leave")
    await has_entered(0, 1)
    await second.signal("leave")
    await has_entered(0, 1, 0)


async def test_holder_keeps_slot_outside_memory(cluster):
    holder, waiter = await start_all(cluster, range(2))
    await reaches(holder, "waiting")

    await evict(cluster)
    crash(cluster, "dbgrains.limit")
    await cluster.pass_time(3 * DAY)

    assert (effects, (await waiter.status()).problem) == ([0], WAITS)
    await holder.signal("leave")
    await has_entered(0, 1)


async def test_timeout_leaves_queue(cluster):
    async def script(self):
        try:
            async with asyncio.timeout(3600 if number_of_run() == 1 else None):
                await hold(self)
        except TimeoutError:
            await workflow.wait("never")

    holder, impatient, _ = await start_all(cluster, range(3), script)

    await cluster.pass_time(timedelta(hours=2))
    await holder.signal("leave")

    await has_entered(0, 2)
    assert (await impatient.status()).problem == ""


async def test_grant_that_crosses_timeout_is_returned(cluster, monkeypatch):
    async def script(self):
        try:
            async with asyncio.timeout(3600 if number_of_run() == 1 else None):
                await hold(self)
        except TimeoutError:
            await workflow.wait("never")

    holder, impatient, _ = await start_all(cluster, range(3), script)
    store = active(cluster, impatient)._store
    monkeypatch.setattr(store, "__class__", type("Late", (type(store),), {"now_us": store.now_us + 7200 * 10**6}))

    await holder.signal("leave")

    await has_entered(0, 2)
    assert active(cluster, impatient)._driver._execution.take_unconsumed() == []


def active(cluster, run):
    kind, _, identity = run.id.partition("/")
    return grain_in(cluster._hosted[kind].active[identity])


async def test_cancellation_spares_wait_in_cleanup(cluster):
    async def script(self):
        if number_of_run() == 0:
            return await hold(self)
        try:
            raise GrainError("sold out")
        finally:
            async with workflow.limit("carrier", concurrency=1):
                await workflow.step("refund", note, "refund")

    holder, cleaner = await start_all(cluster, range(2), script)

    await cleaner.cancel()
    await holder.signal("leave")

    await has_entered(0, "refund")
    await reaches(cleaner, "failed")


@pytest.mark.gate
async def test_branches_share_limit(cluster):
    inside, peaks = set(), []

    async def work(number: int) -> int:
        inside.add(number)
        peaks.append(len(inside))
        await until(lambda: max(peaks) >= 3)
        inside.remove(number)
        return number

    async def script(self):
        carrier = workflow.limit("carrier", concurrency=3)

        async def branch(number):
            async with carrier:
                return await workflow.step("work", work, number)

        return [*await asyncio.gather(*map(branch, range(QUEUED_MAX + 5))), await branch(99)]

    assert await (await start(cluster, script)).result() == [*range(QUEUED_MAX + 5), 99]
    assert max(peaks) == 3
    assert await is_forgotten(cluster)


@pytest.mark.parametrize("has_step", [True, False])
@pytest.mark.parametrize(("per_second", "expected"), [(None, 2), (1000, 8)])
async def test_branches_request_each_slot_once_without_rate(cluster, monkeypatch, per_second, expected, has_step):
    requested, commit = set(), UpdateQueue.commit

    async def counting(self, update, apply):
        if update.action is Action.REQUEST:
            requested.add(update.ticket.key)
        await commit(self, update, apply)

    async def script(self):
        async def branch(number):
            async with workflow.limit("carrier", concurrency=2, per_second=per_second):
                if has_step:
                    await workflow.step("enter", note, number)
                return number

        return await asyncio.gather(*map(branch, range(8)))

    monkeypatch.setattr(UpdateQueue, "commit", counting)

    assert await (await start(cluster, script)).result() == [*range(8)]
    assert len(requested) == expected


async def hold_in_branches(self):
    async def branch(number):
        async with workflow.limit("carrier", concurrency=deployed.get("concurrency", 1)):
            assert deployed.get("bug") != number
            await workflow.step("enter", note, number)
            await workflow.wait("leave")

    first = 10 * number_of_run()
    await asyncio.gather(*map(branch, range(first, first + 3)))


@pytest.mark.parametrize("end", ["cancel", "terminate"])
async def test_passed_slot_survives_replay_and_audit_and_returns(cluster, end):
    first, _ = await start_all(cluster, range(2), hold_in_branches)
    await first.signal("leave")
    await has_entered(0, 1)

    await evict(cluster)
    await cluster.reminders.pass_time(DAY)
    assert effects == [0, 1]
    await getattr(first, end)()

    await has_entered(0, 1, 10)


async def test_slot_does_not_pass_to_later_block_of_its_run(cluster):
    async def script(self):
        await hold(self)
        await hold(self)

    first, _ = await start_all(cluster, range(2), script)

    await first.signal("leave")

    await has_entered(0, 1)


async def test_branch_that_blocks_its_run_keeps_passed_slot(cluster):
    first, _ = await start_all(cluster, range(2), hold_in_branches)
    deployed["bug"] = 1
    await first.signal("leave")
    await reaches(first, "blocked")

    del deployed["bug"]
    await first.retry()
    await has_entered(0, 1)
    await first.signal("leave")
    await first.signal("leave")

    await has_entered(0, 1, 2, 10)


async def test_slot_does_not_pass_after_its_number_was_lowered(cluster):
    deployed["concurrency"] = 2
    (run,) = await start_all(cluster, [0], hold_in_branches)
    await until(lambda: len(effects) == 2)
    deployed["concurrency"] = 1
    await evict(cluster)

    await run.signal("leave")
    await settle(cluster)
    assert len(effects) == 2
    await run.signal("leave")

    await until(lambda: len(effects) == 3)


async def test_passing_time_follows_rate(cluster):
    async def script(self):
        async with workflow.limit("carrier", per_second=1 / 3600):
            await workflow.step("enter", note, number_of_run())

    await start_all(cluster, range(4), script)

    await cluster.pass_time(timedelta(minutes=150))
    assert effects == [0, 1, 2]
    await cluster.pass_time(timedelta(hours=2))
    assert effects == [0, 1, 2, 3]
    assert await is_forgotten(cluster)


async def test_changed_number_applies_to_waiting_runs(cluster):
    runs = await start_all(cluster, range(3))
    await reaches(runs[0], "waiting")

    deployed["concurrency"] = 3
    await evict(cluster)
    await start_all(cluster, [3])

    await until(lambda: sorted(effects) == [0, 1, 2])
    await runs[0].signal("leave")
    await runs[0].result()
    await until(lambda: sorted(effects) == [0, 1, 2, 3])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "entered"),
    [
        ({"concurrency": 2}, {"concurrency": 1}, 4),
        ({"concurrency": 1}, {"concurrency": 3}, 7),
        ({"per_second": 1 / 30}, {"per_second": 1 / 100}, 2),
        ({"concurrency": 2}, {"concurrency": 2, "per_second": 1 / 100}, 3),
        ({"concurrency": 1}, {"per_second": 1}, 8),
    ],
    ids=["lower", "higher", "slower", "rate added", "concurrency removed"],
)
async def test_changed_numbers_apply_without_new_run(cluster, old, new, entered):
    async def script(self):
        async with workflow.limit("carrier", **deployed["numbers"]):
            await workflow.step("enter", note, number_of_run())
            await asyncio.sleep(30 + 2 * number_of_run())

    deployed["numbers"] = old
    await start_all(cluster, range(8), script)

    deployed["numbers"] = new
    await cluster.pass_time(timedelta(seconds=80))

    assert sorted(effects) == list(range(entered))
    await cluster.pass_time(timedelta(minutes=15))
    assert sorted(effects) == list(range(8))
    assert await is_forgotten(cluster)


async def test_paused_waiter_takes_no_slot(cluster):
    holder, paused, _ = await start_all(cluster, range(3))
    store = active(cluster, paused)._store
    await store.write(Change(replace(store.record, losses=LOSSES_MAX)))
    await evict(cluster)

    await holder.signal("leave")

    await has_entered(0, 2)
    assert (await paused.status()).state == "paused"
    await paused.retry()
    assert (await paused.status()).problem == WAITS


async def test_changed_name_moves_waiter_and_blocks_holder(cluster):
    holder, waiter = await start_all(cluster, range(2))
    await reaches(holder, "waiting")

    deployed["name"] = "other"
    await evict(cluster)
    await holder.signal("leave")
    assert "the code has changed" in (await holder.status()).problem
    await holder.terminate()

    await has_entered(0, 1)
    assert await is_forgotten(cluster)
    await reaches(waiter, "waiting")
    await evict(cluster)
    await waiter.signal("leave")
    await waiter.result()


async def test_blocked_holder_keeps_slot(cluster):
    async def script(self):
        async with workflow.limit("carrier", concurrency=1):
            await workflow.step("enter", note, number_of_run())
            deployed["fix"]

    holder, waiter = await start_all(cluster, range(2), script)
    await reaches(holder, "blocked")
    await cluster.reminders.pass_time(DAY)
    assert (await waiter.status()).problem == WAITS

    deployed["fix"] = True
    await holder.retry()

    await has_entered(0, 1)


@pytest.mark.parametrize("place", ["before", "inside"])
async def test_blocked_waiter_takes_no_slot_and_keeps_position(cluster, place):
    async def script(self):
        assert deployed.get("bug") != ("before", number_of_run())
        async with workflow.limit("carrier", concurrency=1):
            assert deployed.get("bug") != ("inside", number_of_run())
            await workflow.step("enter", note, number_of_run())
            await workflow.wait("leave")

    runs = await start_all(cluster, range(4), script)
    deployed["bug"] = place, 1
    await evict(cluster)
    await runs[0].signal("leave")
    await has_entered(0, 2)

    del deployed["bug"]
    await runs[1].retry()
    await settle(cluster)
    assert (effects, (await runs[1].status()).problem) == ([0, 2], WAITS)
    await runs[2].signal("leave")

    await has_entered(0, 2, 1)


@pytest.mark.gate
async def test_retried_failure_waits_for_new_slot(cluster):
    async def ship(number: int) -> None:
        effects.append(number)
        if effects == [0]:
            raise ConnectionError

    async def script(self):
        async with workflow.limit("region", concurrency=5), workflow.limit("carrier", concurrency=1):
            await workflow.options(attempts=1).step("ship", ship, number_of_run())
            await workflow.wait("leave")

    failed, holder = await start_all(cluster, range(2), script)
    await has_entered(0, 1)

    assert await failed.retry(failed=True)
    await cluster.reminders.pass_time(DAY)
    await evict(cluster)
    status = await failed.status()
    assert (effects, status.state, status.problem) == ([0, 1], "waiting", WAITS)
    await holder.signal("leave")

    await has_entered(0, 1, 0)
    await failed.signal("leave")
    await failed.result()
    assert await is_forgotten(cluster)


async def test_slot_returns_if_its_release_is_lost(cluster):
    holder, _ = await start_all(cluster, range(2))
    await reaches(holder, "waiting")
    store = active(cluster, holder)._store
    await store.write(Change(replace(store.record, ending=Ending("cancelled"))))  # as `terminate` does in 0.5.0
    await settle(cluster)
    assert effects == [0]

    await cluster.reminders.pass_time(timedelta(minutes=2))

    await has_entered(0, 1)


@pytest.mark.parametrize(
    ("name", "numbers", "problem"),
    [
        ("", {"concurrency": 1}, "name: got ''"),
        (7, {"concurrency": 1}, "name must be str"),
        ("x" * 256, {"concurrency": 1}, "at most 255"),
        ("a", {}, "Pass `concurrency`, `per_second` or both"),
        *(("a", {"concurrency": bad}, "expected a whole number >= 1") for bad in (0, 1.5, True, "2", 2**70)),
        *(("a", {"per_second": bad}, "expected a number > 0") for bad in (0, -1, math.nan, math.inf, "2")),
        ("a", {"per_second": 1e-300}, "at least one per year"),
        ("outer", {"per_second": 1}, "nested in itself"),
    ],
)
async def test_bad_arguments_block_run(cluster, name, numbers, problem):
    async def script(self):
        async with workflow.limit("outer", concurrency=5), workflow.limit(name, **numbers):
            pass

    run = await start(cluster, script)

    await reaches(run, "blocked")
    assert problem in (await run.status()).problem


def test_limit_needs_workflow():
    with pytest.raises(ConfigError, match="only available in a @workflow method"):
        workflow.limit("carrier", concurrency=1)
