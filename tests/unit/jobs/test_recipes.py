"""The recipes in docs/guides whose grains have an outbox, when a service fails at first."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest

from dbgrains.api.cluster import Cluster
from dbgrains.errors import GrainError
from tests.support.recipes import recipes, workflow_recipes
from tests.support.waiting import until

pytestmark = pytest.mark.slow


async def test_paid_order_cannot_be_cancelled(
    monkeypatch: pytest.MonkeyPatch,
):
    asked: list[str] = []

    async def ship(sku: str) -> None:
        asked.append(sku)
        if len(asked) == 1:
            raise ConnectionError("no answer")

    monkeypatch.setattr(workflow_recipes(), "ship", ship)
    async with Cluster("recipes", kinds=[workflow_recipes().Purchase]) as cluster:
        purchase = cluster.grain(workflow_recipes().Purchase, "1")
        await purchase.order("tea", 500)
        await cluster.reminders.pass_time(timedelta(seconds=30))
        await until(lambda: bool(asked))

        assert await purchase.cancel() == "shipping"
        await cluster.reminders.pass_time(timedelta(minutes=1))
        assert await purchase.cancel() == "shipped"


@pytest.mark.parametrize(("is_cancelled", "status", "charged"), [(False, "shipped", [500]), (True, "cancelled", [])])
async def test_duplicate_order_changes_nothing(monkeypatch, is_cancelled, status, charged):
    charges = []

    async def charge(cents: int) -> str:
        charges.append(cents)
        return "receipt"

    monkeypatch.setattr(workflow_recipes(), "charge", charge)
    async with Cluster("recipes", kinds=[workflow_recipes().Purchase]) as cluster:
        purchase = cluster.grain(workflow_recipes().Purchase, "1")
        await purchase.order("tea", 500)
        if is_cancelled:
            await purchase.cancel()

        await purchase.order("tea", 500)
        await cluster.reminders.pass_time(timedelta(minutes=1))

        assert (await purchase.order("tea", 500), charges) == (status, charged)


@pytest.mark.parametrize("is_asked_again", [False, True])
async def test_slow_reader_gets_full_reply_or_error(monkeypatch, is_asked_again):
    words = [f"{number} " for number in range(400)]
    is_read, written = asyncio.Event(), []

    async def language_model(question, _):
        for word in words:
            yield question + word
            await is_read.wait()
            await asyncio.sleep(0)
        written.append(question)

    async def text_of(reader):
        return "".join([part async for part in reader])

    monkeypatch.setattr(recipes, "language_model", language_model)
    async with Cluster("recipes", kinds=[recipes.Agent]) as cluster:
        agent = cluster.grain(recipes.Agent, "ada")
        await agent.ask("")
        reader = agent.read()
        first = await anext(reader)
        is_read.set()
        await until(lambda: written)

        if is_asked_again:
            await agent.stop()
            await agent.ask("another")
            with pytest.raises(GrainError, match="the next question was asked"):
                await text_of(reader)
        else:
            assert first + await text_of(reader) == "".join(words)


async def test_stopped_agent_duplicates_no_word(monkeypatch: pytest.MonkeyPatch):
    """The job for the first question has failed, and is retried while the second one is being answered."""
    begun: list[str] = []
    goes_on = asyncio.Event()

    async def language_model(question: str, answer: str) -> AsyncIterator[str]:
        begun.append(question)
        if question == "one":
            raise ConnectionError("overloaded")
        yield "It "
        await goes_on.wait()
        yield "is."

    async def only_the_second_job_is_stored() -> bool:
        return await cluster.reminders.store.count("agent/ada") == 1

    monkeypatch.setattr(recipes, "language_model", language_model)
    async with Cluster("recipes", kinds=[recipes.Agent]) as cluster:
        agent = cluster.grain(recipes.Agent, "ada")
        await agent.ask("one")
        await until(lambda: begun == ["one"])
        await agent.stop()
        await agent.ask("two")
        await until(only_the_second_job_is_stored)
        goes_on.set()

        assert "".join([words async for words in agent.read()]) == "It is."
        assert begun == ["one", "two"]


@pytest.mark.parametrize(("step", "status"), [("charge", "refunded"), ("ship", "shipped")])
async def test_cancel_during_step_records_outcome(monkeypatch, step, status):
    started, cancelled = asyncio.Event(), asyncio.Event()

    async def slow(_):
        started.set()
        await cancelled.wait()

    monkeypatch.setattr(workflow_recipes(), step, slow)
    async with Cluster("recipes", kinds=[workflow_recipes().Purchase]) as cluster:
        purchase = cluster.grain(workflow_recipes().Purchase, "1")
        run = await purchase.fulfil.start("tea", 500)
        await started.wait()
        await run.cancel()
        cancelled.set()
        await asyncio.gather(run.result(), return_exceptions=True)

        assert await purchase.cancel() == status
