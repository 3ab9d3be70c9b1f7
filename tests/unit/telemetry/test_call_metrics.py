"""Calls by kind, method and outcome, as Prometheus and OpenTelemetry get them."""

import asyncio
from collections.abc import AsyncIterator

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client.parser import text_string_to_metric_families

from dbgrains import Cluster, FencedError, Grain, GrainError, Outcome, State, reentrant, transaction
from dbgrains.core.grains.method import InvalidValue
from dbgrains.telemetry import call_metrics
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.telemetry.opentelemetry import observe
from dbgrains.telemetry.prometheus import page
from tests.support.waiting import until


class Till(Grain):
    async def pay(self, amount: int) -> int:
        if amount < 0:
            raise ValueError(amount)
        return amount

    async def count(self) -> None:
        await asyncio.sleep(0.02)

    async def receipts(self) -> AsyncIterator[int]:
        yield 1
        yield 2


async def use(till: Till) -> None:
    """Make two payments, two rejected calls and a count, and open a stream whose reader stops early."""
    for amount in (1, 2):
        await till.pay(amount)
        with pytest.raises(GrainError):
            await till.pay(-amount)
    await till.count()
    async for _ in till.receipts():
        pass


async def test_prometheus_gets_histogram():
    async with Cluster("shop", kinds=[Till], extensions=[CallMetrics()]) as cluster:
        await use(cluster.grain(Till, "1"))
        text = page(cluster).decode()

    [family] = [one for one in text_string_to_metric_families(text) if one.name == "dbgrains_call_duration_seconds"]
    found = {
        (
            sample.name.rpartition("_")[2],
            *(sample.labels.get(name) for name in ("method", "outcome", "le")),
        ): sample.value
        for sample in family.samples
    }
    assert family.type == "histogram"
    assert found["count", "pay", "ok", None] == found["count", "pay", "error", None] == 2
    assert found["bucket", "pay", "ok", "+Inf"] == 2
    assert (found["bucket", "count", "ok", "0.01"], found["count", "count", "ok", None]) == (0, 1)
    assert found["sum", "count", "ok", None] >= 0.019  # a timer may be a little early
    assert found["count", "receipts", "ok", None] == 1


async def test_opentelemetry_follows_conventions(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(call_metrics, "ERROR_TYPES_MAX", 0)
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    async with Cluster("shop", kinds=[Till], extensions=[CallMetrics()]) as cluster:
        observe(cluster, provider)
        await use(cluster.grain(Till, "1"))
        data = reader.get_metrics_data()
    provider.shutdown()

    assert data is not None
    metrics = {metric.name: metric for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    durations = metrics["rpc.server.call.duration"]
    points = {
        (point.attributes["rpc.method"], point.attributes.get("error.type")): point
        for point in durations.data.data_points
    }
    assert durations.unit == "s"
    assert points["till/pay", None].count == points["till/pay", "_OTHER"].count == 2
    assert points["till/pay", None].attributes["rpc.system.name"] == "dbgrains"
    assert points["till/count", None].explicit_bounds == call_metrics.BOUNDS_S
    assert "dbgrains.call_duration_seconds" not in metrics


async def test_excess_methods_are_aggregated(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(call_metrics, "METHODS_MAX", 1)
    measured = CallMetrics()
    async with Cluster("shop", kinds=[Till], extensions=[measured]) as cluster:
        await use(cluster.grain(Till, "1"))

    assert {labels["method"] for labels, _ in measured.read()} == {"pay", "_OTHER"}


async def test_clusters_count_separately():
    measured = CallMetrics()
    async with Cluster("a", kinds=[Till], extensions=[measured]), Cluster("b", kinds=[Till]) as other:
        await other.grain(Till, "1").pay(1)

    assert measured.read() == []


@pytest.mark.parametrize(
    ("error", "outcomes"),
    [
        (GrainError(code="sold_out"), ["error"]),
        (asyncio.CancelledError(), ["cancelled"]),
        (InvalidValue(FencedError("stopping", outcome=Outcome.NOT_STARTED)), ["ok"]),
    ],
    ids=["rejected", "cancelled", "redirected and retried"],
)
async def test_outcome_label(error, outcomes):
    errors, metrics = [error], CallMetrics()

    class Stall(Grain):
        async def buy(self) -> None:
            if errors:
                raise errors.pop()

    async with Cluster("shop", kinds=[Stall], extensions=[metrics]) as cluster:
        await asyncio.gather(cluster.grain(Stall, "1").buy(), return_exceptions=True)

    assert [labels["outcome"] for labels, _ in metrics.read()] == outcomes


@pytest.mark.parametrize("method", ["plain", "concurrent", "atomic", "across"])
async def test_attempt_that_times_out_is_an_error(method):
    class Mailer(Grain, transactional=False):
        sent = State(int, default=0)

        async def plain(self) -> None:
            await asyncio.Event().wait()

        @reentrant
        async def concurrent(self) -> None:
            await asyncio.Event().wait()

        @transaction
        async def atomic(self) -> None:
            await asyncio.Event().wait()

        @transaction(across=True)
        async def across(self) -> None:
            await asyncio.Event().wait()

    def outcomes():
        return [labels["outcome"] for labels, _ in metrics.read() if labels["method"] == method]

    metrics = CallMetrics()
    async with Cluster("shop", kinds=[Mailer], extensions=[metrics]) as cluster:
        await cluster.outbox.options(timeout=0.2, attempts=1).call(getattr(cluster.grain(Mailer, "1"), method))
        await until(outcomes)

    assert outcomes() == ["error"]
