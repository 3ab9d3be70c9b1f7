"""The recipes in docs/guides whose grains have an outbox, when a service fails at first."""

import asyncio
from datetime import timedelta

import pytest

from dbgrains import Cluster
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


async def test_webhooks_keep_their_order_through_failures(monkeypatch: pytest.MonkeyPatch):
    posts: list[tuple[str, str]] = []

    async def post(url: str, event: str, *, idempotency_key: str) -> None:
        posts.append((url, event))
        if url == "dead" or (event == "1" and posts.count((url, event)) < 3):
            raise ConnectionError("no answer")

    monkeypatch.setattr(recipes, "post", post)
    async with Cluster("recipes", kinds=[recipes.Endpoint]) as cluster:
        for event in "0123":
            for url in ("dead", "flaky"):
                await cluster.outbox.call(cluster.grain(recipes.Endpoint, f"acme {url}").add, event)
        await cluster.pass_time(timedelta(minutes=1))

    assert [event for url, event in posts if url == "flaky"] == list("011123")
    assert {event for url, event in posts if url == "dead"} == {"0"}
