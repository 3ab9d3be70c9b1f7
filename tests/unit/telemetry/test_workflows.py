"""The metrics, traces and request context of workflow runs."""

import asyncio

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ParentBasedTraceIdRatio
from opentelemetry.trace import StatusCode

from dbgrains import Cluster, Grain, workflow
from dbgrains.core.cluster.internals import internals
from dbgrains.telemetry.metrics import read
from dbgrains.telemetry.request_context import RequestContext, current_request, request_values
from dbgrains.telemetry.tracing import Tracing
from dbgrains.workflows.runs import hosting
from tests.support.orders_workflow import Order, run_in
from tests.support.waiting import until


class Trial(Grain):
    @workflow
    async def end(self) -> None:
        await asyncio.sleep(3600)


def traced(ratio=1.0, **options):
    provider, exporter = TracerProvider(ParentBasedTraceIdRatio(ratio)), InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return Cluster("shop", kinds=[Order, Trial], extensions=[Tracing(provider, **options)]), exporter.get_finished_spans


def traces(spans, name):
    return {span.context.trace_id for span in spans() if span.name == name}


@pytest.mark.gate
async def test_replay_stays_in_one_trace(monkeypatch):
    monkeypatch.setattr(hosting, "IDLE_S", 0.2)
    cluster, spans = traced()
    async with cluster:
        run = await run_in(cluster, "waiting")
        await until(lambda: not internals(cluster).hosted_kinds["order.fulfil"].active, 60)
        await run.signal("approval", "ada")
        await run.result()

    (trace,) = traces(spans, "order.fulfil/start")
    for name in ("order/reserve", "order.pack/start", "order.fulfil/ship"):
        assert traces(spans, name) == {trace}
    assert [span.name for span in spans()].count("order.fulfil/call") == 1


@pytest.mark.gate
async def test_run_is_sampled_as_whole():
    cluster, spans = traced(0.5)
    async with cluster:
        for _ in range(30):
            await run_in(cluster, "blocked")

    assert traces(spans, "order/reserve") == traces(spans, "order.fulfil/start")


async def test_suspension_is_not_error():
    cluster, spans = traced()
    async with cluster:
        run = await cluster.grain(Trial, "ada").end.start()
        await until(cluster.runs(Trial.end, state="waiting").count)
        await cluster.reminders.pass_time(7200)
        await run.result()

    assert {span.status.status_code for span in spans()} == {StatusCode.UNSET}


@pytest.mark.parametrize("identities", [True, False])
async def test_failed_attempt_has_failed_span(identities):
    cluster, spans = traced(identities=identities)
    async with cluster:
        await run_in(cluster, "failed", "lovelace")

    assert [span.status.is_ok for span in spans() if span.name == "order.fulfil/charge"] == [False]
    assert any("lovelace" in span.to_json() for span in spans()) == identities


def tenant() -> str:
    return current_request().values["tenant"]


class Report(Grain):
    async def tenant(self) -> str:
        return tenant()

    @workflow
    async def build(self) -> list[str]:
        return [await workflow.step("tenant", tenant), await self.tenant()]


@pytest.mark.slow
async def test_steps_inherit_request_context():
    async with Cluster("shop", kinds=[Report], extensions=[RequestContext()]) as cluster:
        with request_values(tenant="acme"):
            run = await cluster.grain(Report, "1").build.start()

        assert await run.result() == ["acme", "acme"]


async def test_metrics_count_runs_and_attempts():
    def values(name):
        samples = [one for metric, found in read(cluster) if metric.name == name for one in found]
        return {" ".join(labels.values()): value for labels, value in samples if value}

    async with Cluster("shop", kinds=[Order]) as cluster:
        await run_in(cluster, "blocked")
        await run_in(cluster, "failed")
        await until(lambda: bool(values("dbgrains_workflow_runs")))

        assert values("dbgrains_workflow_runs") == {"order.fulfil blocked": 1, "order.fulfil declined": 1}
        assert values("dbgrains_workflow_runs_ended") == {"order.fulfil failed": 1}
        assert values("dbgrains_workflow_attempts") == {"order.fulfil done": 2, "order.fulfil failed": 1}
