"""Waiting for a condition."""

import asyncio

import pytest

from dbgrains.testing.waiting import until


async def test_until_returns_first_truthy_value():
    values = iter([0, None, "", "here"])

    assert await until(lambda: next(values)) == "here"


async def test_until_awaits_async_condition():
    async def condition() -> bool:
        await asyncio.sleep(0)
        return True

    assert await until(condition) is True


async def test_timeout_names_condition():
    with pytest.raises(AssertionError, match=r"not true within 0\.01 s: .*1 > 2.*last value: False"):
        await until(lambda: 1 > 2, timeout=0.01)


async def test_stuck_condition_times_out():
    with pytest.raises(AssertionError, match=r"not true within 0\.01 s"):
        await until(asyncio.Event().wait, timeout=0.01)


async def test_condition_timeout_is_not_deadline():
    async def condition() -> bool:
        raise TimeoutError("the shop is closed")

    with pytest.raises(TimeoutError, match="the shop is closed"):
        await until(condition, timeout=5)
