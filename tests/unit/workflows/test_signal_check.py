"""The check before a deployment finds the unread signals that would not decode."""

from dataclasses import dataclass

import pytest

from dbgrains import Cluster, Grain, workflow
from dbgrains.backup.runs import read_run
from dbgrains.state.store_selection import declared_state_store
from dbgrains.workflows.checks.check import RunChecker
from dbgrains.workflows.names import RunName

APPROVAL = "approval"


@dataclass
class Approval:
    by: str


@dataclass
class Reasoned:
    by: str
    reason: str


def order_with(approval):
    async def in_function():
        await workflow.wait("in function", approval)

    async def with_argument(value_type):
        await workflow.wait("with argument", value_type)

    class Order(Grain):
        @workflow
        async def fulfil(self) -> None:
            await workflow.wait("paid", approval)
            await workflow.wait(APPROVAL, approval | None, timeout=60)
            for level in range(2):
                await workflow.wait(f"level {level}", approval)
            await self._in_method()
            await in_function()
            await with_argument(approval)
            await workflow.wait("twice", approval)
            await workflow.wait("twice", Approval)

        async def _in_method(self):
            await workflow.wait("in method", approval)

    return Order


async def predict(name, *, deployed=Approval, edited=Reasoned):
    order = order_with(deployed)
    async with Cluster("shop", kinds=[order]) as cluster:
        run = await cluster.grain(order, "17").fulfil.start()
        await run.signal(name, Approval("ada"))
        stored = await read_run(declared_state_store(cluster), RunName.parse(run.id))
        checker = RunChecker(Cluster("local", kinds=[order_with(edited)]))
        return await checker.predict(stored, cluster.reminders.store.now_us)


@pytest.mark.parametrize("name", ["approval", "level 1", "in method", "in function"])
async def test_unread_signal_is_checked_against_its_wait(name):
    broken, unchanged = await predict(name), await predict(name, edited=Approval)

    [problem] = broken.undecodable_signals
    assert repr(name) in problem and "Reasoned" in problem and "ada" not in problem
    assert (unchanged.undecodable_signals, unchanged.warnings) == ([], [])


@pytest.mark.parametrize(
    ("name", "warnings"), [("twice", 0), ("with argument", 1), ("without wait", 1), ("dbgrains.own", 0)]
)
async def test_signal_that_may_decode_is_no_problem(name, warnings):
    found = await predict(name)

    assert (found.undecodable_signals, len(found.warnings)) == ([], warnings)


@pytest.mark.parametrize(("edited", "warnings"), [(Reasoned, 1), (Approval, 0)])
async def test_signal_that_deployed_code_rejects_only_warns_until_fix(edited, warnings):
    found = await predict("paid", deployed=Reasoned, edited=edited)

    assert (found.outcome, found.undecodable_signals, len(found.warnings)) == ("continues", [], warnings)
