"""Signals that do not decode stay stored until a deployment fixes their type."""

from dataclasses import dataclass

import pytest

from dbgrains import workflow
from dbgrains.testing.waiting import until
from dbgrains.workflows.operations.history import read_history
from dbgrains.workflows.replay import signals
from tests.unit.workflows.shop import DAY, deployed, effects, evict, note, reaches, start


@dataclass
class Approval:
    by: str


@dataclass
class Reasoned:
    by: str
    reason: str

    def __post_init__(self):
        if not self.reason:
            raise ValueError(f"{self.by} gave no reason")


async def approve(_):
    approval = await workflow.wait("approval", deployed["type"])
    await workflow.step("note", note, approval.by)


async def approve_in_loop(order):
    while True:
        await approve(order)


async def approve_in_rounds(order):
    await approve(order)
    return workflow.restart()


async def deploy(cluster, signal_type):
    deployed["type"] = signal_type
    await evict(cluster)


async def start_faulty(cluster, script):
    deployed["type"] = Reasoned
    return await start(cluster, script)


async def noted(run, *names):
    await until(lambda: effects == list(names))
    await reaches(run, "waiting")


@pytest.mark.parametrize("value", [{"by": "ada"}, {"by": "ada", "reason": ""}])
async def test_problem_names_type_but_no_value(cluster, value):
    run = await start_faulty(cluster, approve)

    await run.signal("approval", value)

    status = await run.status()
    assert status.state == "waiting"
    assert "'approval' is not a valid Reasoned" in status.problem and "ada" not in status.problem
    assert (await read_history(cluster, run.id)).cause == "failing"
    assert not await run.retry()


@pytest.mark.parametrize(
    ("signal_type", "value", "error"),
    [
        (bool, "yes", "not a valid bool: Expected `bool`, got `str`"),
        (list[int], [1, "2"], "not a valid list[int]: Expected `int`, got `str` - at `$[1]`"),
        (Approval, {"by": 1}, "not a valid Approval: Expected `str`, got `int` - at `$.by`"),
    ],
)
async def test_warning_names_declared_type(cluster, caplog, signal_type, value, error):
    deployed["type"] = signal_type
    run = await start(cluster, approve)

    await run.signal("approval", value)

    assert error in caplog.text and "$[0]" not in caplog.text


async def test_unsupported_type_is_named_as_declared(cluster):
    deployed["type"] = Approval | Reasoned

    run = await start(cluster, approve)

    await reaches(run, "blocked")
    problem = (await run.status()).problem
    assert "cannot be stored" in problem and "tuple" not in problem


async def test_fix_delivers_signals_in_order_and_once(cluster):
    run = await start_faulty(cluster, approve_in_loop)
    for name in ("ada", "bob"):
        await run.signal("approval", Approval(name))

    await deploy(cluster, Approval)
    assert await run.retry()
    await noted(run, "ada", "bob")
    await evict(cluster)
    await run.signal("approval", Approval("eve"))

    await noted(run, "ada", "bob", "eve")
    assert (await run.status()).problem == ""
    assert [event.kind for event in (await read_history(cluster, run.id)).events] == ["signal"] * 3


async def test_fixed_signal_beats_overdue_timeout(cluster):
    run = await start_faulty(cluster, lambda _: workflow.wait("approval", deployed["type"], timeout=DAY))
    await run.signal("approval", Approval("ada"))

    await deploy(cluster, Approval)
    await cluster.reminders.pass_time(2 * DAY)

    assert await run.result() == {"by": "ada"}


@pytest.mark.parametrize("script", [approve_in_loop, approve_in_rounds])
async def test_later_signal_overtakes_and_ends_problem(cluster, script):
    run = await start_faulty(cluster, script)
    await run.signal("approval", Approval("ada"))

    await run.signal("approval", Reasoned("bob", "cheap"))
    await noted(run, "bob")
    assert (await run.status()).problem == ""

    await deploy(cluster, Approval)
    await run.signal("approval", Approval("eve"))
    await noted(run, "bob", "ada", "eve")


async def test_other_name_leaves_problem(cluster):
    async def script(_):
        with pytest.raises(TimeoutError):
            await workflow.wait("approval", Reasoned, timeout=DAY)
        await workflow.wait("ping")
        await workflow.wait("end")

    run = await start(cluster, script)
    await run.signal("approval", Approval("ada"))
    await cluster.reminders.pass_time(2 * DAY)
    await run.signal("ping")

    assert "not a valid Reasoned" in (await run.status()).problem


async def test_later_wait_of_another_type_skips_it_too(cluster):
    async def script(_):
        return [await workflow.wait("reply", int), await workflow.wait("reply")]

    run = await start(cluster, script)
    for value in ("junk", 1, 2):
        await run.signal("reply", value)
        await evict(cluster)

    assert await run.result() == [1, 2]


@pytest.mark.parametrize(("limit", "value"), [("REJECTED_MAX", 2), ("REJECTED_BYTES_MAX", 20)])
async def test_oldest_is_dropped_at_limit(cluster, monkeypatch, caplog, limit, value):
    monkeypatch.setattr(signals, limit, value)
    run = await start_faulty(cluster, approve_in_loop)
    for name in ("ada", "bob", "eve"):
        await run.signal("approval", Approval(name))

    await deploy(cluster, Approval)
    await run.retry()

    await noted(run, "bob", "eve")
    assert "has dropped the oldest" in caplog.text
