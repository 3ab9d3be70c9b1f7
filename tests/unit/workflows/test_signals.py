"""Signals and waits."""

from typing import Any

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    GrainError,
    workflow,
)
from dbgrains.workflows import records
from tests.unit.workflows.shop import (
    DAY,
    Account,
    Order,
    code_of,
    evict,
    reaches,
    start,
)


async def test_duplicate_and_mistyped_are_skipped(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        return [await workflow.wait("paid", int) for _ in range(2)]

    run = await start(cluster, script)
    for value, key in ((1, "a"), (1, "a"), ("two", "b"), (3, "c")):
        await run.signal("paid", value, key=key)

    assert await run.result() == [1, 3]


async def test_untyped_wait_accepts_any_value(cluster):
    run = await start(cluster, lambda _: workflow.wait("paid"))

    await run.signal("paid", {"cents": 5})

    assert await run.result() == {"cents": 5}


async def test_wait_times_out(cluster):
    run = await start(cluster, lambda _: workflow.wait("paid", timeout=DAY))
    await cluster.reminders.pass_time(2 * DAY)

    with pytest.raises(GrainError, match="no signal 'paid'"):
        await run.result()


async def test_unconsumed_signal_is_reported(cluster, caplog):
    async def script(_):
        return [await workflow.wait(f"approve {request}", bool) for request in (1, 2)]

    run = await start(cluster, script)
    for name, value in (("approve 1", True), ("approve 1", True), ("approve 2", False)):
        await run.signal(name, value)

    assert await run.result() == [True, False]
    assert "unconsumed signals" in caplog.text


async def test_rejected_signal_has_code(cluster, monkeypatch):
    monkeypatch.setattr(records, "ENTRIES_MAX", 30)
    part = cluster.grain(Order, "17").part.options(key="k")
    assert await code_of(part.run.signal("go")) == "run_not_found"

    run = await part.start(1)
    for number in range(26):
        await run.signal("go", key=str(number))
    assert await code_of(run.signal("go")) == "run_full"

    await cluster.reminders.pass_time(DAY)
    await run.signal("go", key="0")
    assert (await code_of(run.signal("go")), await run.result()) == ("run_ended", 1)


async def test_workflow_signals_another_run(cluster):
    async def script(self):
        child = await self.fulfil.start(self.context.grain(Account, "ada"), 5)
        await workflow.wait("go")
        await child.signal("approval", True)
        return await child.result()

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    assert await run.result() == "label 17"


async def test_unserializable_value_leaves_key_unused(cluster):
    run = await start(cluster, lambda _: workflow.wait("item"))

    with pytest.raises(ConfigError, match="signal 'item': its value"):
        await run.signal("item", object(), key="once")
    await run.signal("item", "tea", key="once")

    assert await run.result() == "tea"
