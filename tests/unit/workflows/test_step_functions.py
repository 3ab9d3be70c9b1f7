"""What a step may call, where that runs, and the type of its result in a replay."""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Coroutine
from datetime import UTC, date, datetime
from decimal import Decimal
from functools import partial
from typing import TYPE_CHECKING, Any
from unittest.mock import AsyncMock, Mock
from uuid import UUID, uuid4

import pytest

from dbgrains import WorkflowBlockedError, workflow
from tests.unit.workflows.shop import DAY, effects, evict, note, reaches, start

if TYPE_CHECKING:
    from http.client import HTTPConnection

NEW_YEAR = datetime(2030, 1, 1, tzinfo=UTC)


async def results_of(cluster, *functions):
    """Run each function as a step. Returns the results in the first run, and those in a replay."""
    results = []

    async def script(_):
        results.append([await workflow.step(str(number), one) for number, one in enumerate(functions)])
        await workflow.wait("go", timeout=DAY)

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")
    await run.result()
    return results[0], results[1]


async def test_only_blocking_steps_use_thread(cluster):
    threads, mock, async_mock = {}, Mock(return_value=1), AsyncMock(return_value=2)

    def blocking(name):
        threads[name] = threading.current_thread()
        return {"name": name}

    def returns_awaitable() -> Awaitable[str]:
        threads["awaitable"] = threading.current_thread()
        return note("awaitable")

    class Client:
        async def __call__(self) -> datetime:
            threads["object"] = threading.current_thread()
            return NEW_YEAR

    first, replayed = await results_of(
        cluster, partial(blocking, "partial"), lambda: blocking("lambda"), lambda: note("coroutine"),
        returns_awaitable, Client(), mock, async_mock,
    )  # fmt: skip

    assert first == replayed == [{"name": "partial"}, {"name": "lambda"}, "coroutine", "awaitable", NEW_YEAR, 1, 2]
    assert (effects, mock.call_count, async_mock.call_count) == (["coroutine", "awaitable"], 1, 1)
    assert [name for name, thread in threads.items() if thread is threading.current_thread()] == ["awaitable", "object"]


def fetch(client: HTTPConnection | None = None) -> set[int]:
    return {1}


def fetch_later() -> Coroutine[Any, Any, set[int]]:
    return note({1})


async def test_result_keeps_its_type(cluster):
    first, replayed = await results_of(
        cluster, uuid4, date.today, datetime.now, lambda: Decimal("1.50"), fetch, fetch_later
    )

    assert first == replayed
    assert [*map(type, first)] == [*map(type, replayed)] == [UUID, date, datetime, Decimal, set, set]


async def wrong_type() -> int:
    return await note("text")


async def unserializable():
    await note("text")
    return object()


@pytest.mark.parametrize(("function", "problem"), [(wrong_type, "must be int, got str"), (unserializable, "object")])
async def test_unstorable_result_blocks_without_rerun_or_fallback(cluster, function, problem):
    async def script(_):
        try:
            await workflow.step("pay", function)
        except Exception:  # noqa: BLE001
            await workflow.step("fallback", note, "fallback")

    run = await start(cluster, script)
    with pytest.raises(WorkflowBlockedError, match=problem):
        await run.result()
    await cluster.reminders.pass_time(DAY)

    assert effects == ["text"]
