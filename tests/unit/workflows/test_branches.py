"""A cancellation or a timeout treats concurrent steps as it treats a single one."""

import asyncio
from contextlib import AsyncExitStack, suppress

import pytest

from dbgrains import Cluster, GrainError, workflow
from dbgrains.testing import virtual_clock
from tests.unit.workflows.shop import Order, broken, effects, evict, note, start


async def slowly(what, seconds):
    await asyncio.sleep(seconds)
    return await note(what)


def book(what, seconds):
    return workflow.step(what, slowly, what, seconds)


def outcome_of(script, *, cancel_after=None):
    """The result of a replay of `script`, or the name of its exception."""

    async def replayed(_):
        try:
            outcome = await script()
        except BaseException as error:  # noqa: BLE001
            outcome = type(error).__name__
        await workflow.wait("replay")
        return outcome

    async def main():
        async with Cluster("shop", kinds=[Order]) as cluster:
            run = await start(cluster, replayed)
            if cancel_after is not None:
                await asyncio.sleep(cancel_after)
                await run.cancel()
            await asyncio.sleep(30)
            await evict(cluster)
            await run.signal("replay", None)
            return await asyncio.wait_for(run.result(), 30)

    return virtual_clock.run(main())


async def within(work, seconds):
    async with asyncio.timeout(seconds):
        return await work


async def in_group(*branches):
    async with asyncio.TaskGroup() as group:
        for branch in branches:
            group.create_task(branch)


async def book_with_undo(undo):
    receipt = await book("charge", 10)
    undo.push_async_callback(workflow.step, "refund", note, f"refund {receipt}")


@pytest.mark.parametrize("limited", [within, asyncio.wait_for])
def test_successful_gather_outlasts_timeout(limited):
    async def script():
        return await limited(asyncio.gather(book("car", 1), asyncio.gather(book("hotel", 8), book("flight", 9))), 5)

    assert outcome_of(script) == ["car", ["hotel", "flight"]]


@pytest.mark.parametrize("concurrently", [asyncio.gather, asyncio.create_task])
def test_deferred_timeout_hits_next_wait(concurrently):
    async def script():
        async with asyncio.timeout(5):
            await concurrently(book("charge", 10))
            try:
                await workflow.wait("never")
            finally:
                await book("refund", 0)

    assert (outcome_of(script), effects) == ("TimeoutError", ["charge", "refund"])


@pytest.mark.slow
@pytest.mark.parametrize("limited", [within, asyncio.wait_for])
@pytest.mark.parametrize("concurrently", [asyncio.gather, in_group])
def test_timeout_joins_before_compensation(limited, concurrently):
    async def script():
        async with AsyncExitStack() as undo:
            await limited(concurrently(book_with_undo(undo), workflow.step("hotel", broken, "hotel")), 5)

    assert (outcome_of(script), effects[-2:]) == ("TimeoutError", ["charge", "refund charge"])


def test_cancel_joins_before_compensation():
    async def travel():
        await book("flight", 5)
        await book("hotel", 1)

    async def script():
        async with AsyncExitStack() as undo:
            await asyncio.gather(book_with_undo(undo), travel())

    assert (outcome_of(script, cancel_after=2), effects) == ("CancelledError", ["flight", "charge", "refund charge"])


def test_group_failure_joins_before_compensation():
    async def sell_out():
        await asyncio.sleep(1)
        raise GrainError("sold out")

    async def script():
        async with AsyncExitStack() as undo:
            await in_group(book_with_undo(undo), sell_out())

    assert (outcome_of(script), effects) == ("ExceptionGroup", ["charge", "refund charge"])


def test_return_exceptions_still_times_out():
    async def script():
        await within(asyncio.gather(book("car", 10), workflow.wait("never"), return_exceptions=True), 5)

    assert outcome_of(script) == "TimeoutError"


def test_caught_cancel_still_times_out():
    async def poll():
        with suppress(asyncio.CancelledError):
            while True:
                await book("poll", 10)

    assert outcome_of(lambda: within(asyncio.gather(poll()), 5)) == "TimeoutError"


@pytest.mark.parametrize("seconds", [2, 5, 7, 20])
def test_wait_for_returns_despite_outer_timeout(seconds):
    async def script():
        async with asyncio.timeout(5), AsyncExitStack() as undo:
            receipt = await asyncio.wait_for(book("charge", 10), seconds)
            undo.push_async_callback(book, f"refund {receipt}", 0)
            await workflow.wait("never")

    assert (outcome_of(script), effects) == ("TimeoutError", ["charge", "refund charge"])


def test_abandoned_generator_cleans_up():
    async def pages():
        try:
            yield await book("open", 1)
        finally:
            await book("close", 1)

    async def script():
        async for _ in pages():
            break
        return await book("report", 1)

    assert (outcome_of(script), effects) == ("report", ["open", "report", "close"])
