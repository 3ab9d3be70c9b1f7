"""Request context and traces propagate to topic messages, timers, callbacks, activations and reminders."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta

import pytest
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from dbgrains import Cluster, ClusterIdentity, ClusterKind, Grain, Props, State
from dbgrains.telemetry import tracing
from dbgrains.telemetry.request_context import RequestContext, current_request, request_values
from dbgrains.telemetry.tracing import Tracing
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.support.waiting import until

SEEN: list[str] = []


def see(what: object) -> None:
    """Record where this runs, and with which values."""
    request = current_request()
    values = ",".join(f"{name}={value}" for name, value in sorted(request.values.items()))
    SEEN.append(f"{what}: {request.kind}.{request.method} {values}")


class Ledger(Grain, transactional=False):
    total = State(int, default=0)

    async def on_started(self) -> None:
        see("start")

    async def on_receive(self, message: object) -> None:
        see(message)

    async def add(self, amount: int) -> None:
        await self.total.save(self.total.value + amount)

    async def later(self) -> None:
        with request_values(step="2"):
            self.context.timers.send_once(0.0, self.context.self, "once")
            self.context.reenter_after(asyncio.sleep(0), lambda _: see("callback"))
            self.context.send(self.context.self, "at once")


class Quick(Grain):
    """Has no turn that waits."""

    async def on_started(self) -> None:
        see("quick start")

    async def on_receive(self, message: object) -> None:
        see(f"quick {message}")


class Plain:
    async def receive(self, context: object) -> None:
        if isinstance(context.message, str):  # type: ignore[attr-defined]
            see(f"plain {context.message}")  # type: ignore[attr-defined]


KINDS = [Ledger, Quick, ClusterKind("plain", Props.from_producer(Plain))]


@pytest.fixture
async def clusters() -> AsyncIterator[ClusterFixture]:
    SEEN.clear()
    async with cluster_of(2, kinds=KINDS, client=True, topics=True, extensions=lambda: [RequestContext()]) as clusters:
        yield clusters


async def test_subscriber_gets_publisher_context(clusters: ClusterFixture):
    async def handler(_: object) -> None:
        see("handler")

    caller = clusters.client
    for kind in ("ledger", "quick", "plain"):
        await caller.get("1", kind)
        await caller.subscribe("news", ClusterIdentity(kind, "1"), guarantee="at_most_once")
    await clusters.members[0].subscribe("news", handler)
    assert SEEN == ["start: ledger.on_started ", "quick start: quick.on_started "]
    SEEN.clear()

    with request_values(tenant="a"):
        await caller.publisher().publish("news", "one", wait_for="delivered")
    await caller.publisher().publish("news", "two", wait_for="delivered")

    assert sorted(SEEN) == sorted(
        [
            "one: ledger.str tenant=a",
            "quick one: quick.str tenant=a",
            "plain one: plain.str tenant=a",
            f"handler: .{handler.__qualname__} tenant=a",
            "two: ledger.str ",
            "quick two: quick.str ",
            "plain two: plain.str ",
            f"handler: .{handler.__qualname__} ",
        ]
    )


async def test_producer_keeps_context_per_message(clusters: ClusterFixture):
    await clusters.client.subscribe("news", clusters.client.grain(Ledger, "1"), guarantee="at_most_once")
    with request_values(tenant="of the producer"):
        producer = clusters.client.batching_producer("news")
    async with producer:
        for tenant in ("a", "a", "b"):
            with request_values(tenant=tenant):
                producer.produce(tenant)
        producer.produce("none")

    await until(lambda: len(SEEN) == 5)
    assert SEEN[1:] == [f"{one}: ledger.str tenant={one}" for one in ("a", "a", "b")] + ["none: ledger.str "]


async def test_starts_timers_callbacks_inherit_context(clusters: ClusterFixture):
    with request_values(tenant="a"):
        await clusters.client.grain(Ledger, "1").later()
        await clusters.client.request_or_none("1", "ledger", "sent")

    await until(lambda: len(SEEN) == 5)
    assert sorted(SEEN) == [
        "at once: ledger.str step=2,tenant=a",
        "callback: ledger.later step=2,tenant=a",
        "once: ledger.str step=2,tenant=a",
        "sent: ledger.str tenant=a",
        "start: ledger.on_started tenant=a",
    ]


class Stock(Grain):
    """Looks after itself, for all its callers."""

    async def on_started(self) -> None:
        self.context.timers.send_repeatedly(0.01, self.context.self, "count")

    async def on_receive(self, message: object) -> None:
        see(message)

    async def take(self) -> None: ...


async def test_startup_timer_has_no_caller_context():
    SEEN.clear()
    async with Cluster("shop", kinds=[Stock], extensions=[RequestContext()]) as cluster:
        with request_values(tenant="a"):
            await cluster.grain(Stock, "tea").take()
        await until(lambda: SEEN)

    assert SEEN[0] == "count: stock.str "


async def test_trace_covers_topics_state_and_starts(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(tracing, "WAIT_SHOWN_NS", 1e12)  # on a busy machine any call may wait
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    async with Cluster("shop", kinds=[Ledger, Quick], extensions=[Tracing(provider)]) as cluster:
        await cluster.subscribe("news", cluster.grain(Quick, "q"), guarantee="at_most_once")
        await cluster.publisher().publish("news", "untraced", wait_for="delivered")
        exporter.clear()
        with provider.get_tracer("web").start_as_current_span("POST"):
            await cluster.grain(Ledger, "1").add(7)
            await cluster.publisher().publish("news", "one", wait_for="delivered")

    spans = exporter.get_finished_spans()
    names = {span.context.span_id: span.name for span in spans}

    def line(span: ReadableSpan) -> str:
        parent = "" if span.parent is None else names[span.parent.span_id]
        return f"{parent} > {span.kind.name} {span.name}"

    assert sorted(map(line, spans)) == sorted(
        [
            " > INTERNAL POST",
            "POST > CLIENT ledger/add",
            "ledger/add > INTERNAL ledger/on_started",
            "ledger/on_started > INTERNAL load state",
            "ledger/add > SERVER ledger/add",
            "ledger/add > INTERNAL save state",
            "POST > PRODUCER publish",
            "publish > CONSUMER quick/str",
        ]
    )
    [delivered] = [span for span in spans if span.kind.name == "CONSUMER"]
    assert [link.context.span_id for link in delivered.links] == [delivered.parent.span_id]
    assert dict(delivered.attributes) == {
        "messaging.system": "dbgrains",
        "messaging.operation.name": "process",
        "messaging.operation.type": "process",
        "messaging.destination.name": "news",
        "dbgrains.identity": "q",
    }


class Subscription(Grain):
    async def begin(self) -> None:
        await self.reminders.set("renew", self.renew, after=timedelta(days=30))

    async def renew(self) -> None:
        see("reminder")


async def test_reminder_keeps_context_and_links_trace():
    SEEN.clear()
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    async with Cluster("shop", kinds=[Subscription], extensions=[RequestContext(), Tracing(provider)]) as cluster:
        with request_values(tenant="acme"):
            await cluster.grain(Subscription, "ada").begin()
        await cluster.reminders.pass_time(timedelta(days=31))

    assert [seen.partition(",")[0] for seen in SEEN] == ["reminder: subscription.renew tenant=acme"]
    spans = {(span.name, span.kind.name): span for span in exporter.get_finished_spans()}
    begin, call = spans["subscription/begin", "SERVER"], spans["subscription/renew", "CLIENT"]
    assert call.parent is None
    assert spans["subscription/renew", "SERVER"].context.trace_id == call.context.trace_id != begin.context.trace_id
    assert [link.context.span_id for link in call.links] == [begin.context.span_id]
