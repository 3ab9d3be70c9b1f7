"""Metrics as Prometheus and OpenTelemetry get them, read by their own parsers."""

import asyncio
import json
import logging
import re
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from io import StringIO

import httpx
import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import (
    ConsoleMetricExporter,
    InMemoryMetricReader,
    PeriodicExportingMetricReader,
)
from prometheus_client import CollectorRegistry, Counter, generate_latest, make_wsgi_app
from prometheus_client.parser import text_string_to_metric_families

from dbgrains import ActivationFailedError, Cluster, ClusterConfig, ConfigError, Grain
from dbgrains.asgi import health_app
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.telemetry import metrics
from dbgrains.telemetry.opentelemetry import observe
from dbgrains.telemetry.prometheus import ClusterCollector, MetricsServer, page
from dbgrains.testing.cluster_fixture import cluster_of
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.waiting import until


class Cart(Grain, kind='cart "new"'):
    async def add(self) -> None: ...


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster("shop", kinds=[Cart]) as cluster:
        yield cluster


def samples(text: bytes, cluster: str = "shop") -> dict[str, float]:
    """Return the samples by name and labels, omitting the cluster and member labels."""
    found = {}
    for family in text_string_to_metric_families(text.decode()):
        for sample in family.samples:
            assert sample.labels.pop("cluster") == cluster
            sample.labels.pop("member", "")
            found["/".join([sample.name, *sample.labels.values()])] = sample.value
    return found


@pytest.mark.slow
async def test_prometheus_reports_activity(cluster: Cluster):
    for number in range(3):
        await cluster.grain(Cart, str(number)).add()
    await cluster.publisher().publish("news", "open")

    await until(lambda: samples(page(cluster))['dbgrains_activations/cart "new"'] == 3)

    found = samples(page(cluster))
    assert found["dbgrains_cluster_state/running"] == 1
    assert found["dbgrains_members/active"] == 1
    assert found["dbgrains_topic_published_total"] == 1
    assert 0 <= found["dbgrains_event_loop_lag_seconds"] < 60


async def test_failed_activation_is_not_release():
    class Till(Grain):
        async def on_started(self) -> None:
            raise OSError("the bank is closed")

        async def pay(self) -> None: ...

    async with Cluster("shop", kinds=[Till]) as cluster:
        for number in range(3):
            with pytest.raises(ActivationFailedError):
                await cluster.grain(Till, str(number)).pay()
        found = samples(page(cluster))

    assert found["dbgrains_activations_failed_total/till"] == 3
    assert found["dbgrains_activations_ended_total/till/released"] == 0


@pytest.mark.slow
async def test_stuck_turn_and_backlog_are_visible():
    class Till(Grain):
        async def pay(self) -> None:
            await asyncio.Event().wait()

    async with cluster_of(1, kinds=[Till]) as clusters:
        member = clusters.members[0]
        calls = [asyncio.create_task(member.grain(Till, "1").pay()) for _ in range(3)]
        await until(lambda: samples(page(member), "test")["dbgrains_mailbox_messages"] == 2)
        found = samples(page(member), "test")
        for call in calls:
            call.cancel()
        await asyncio.wait(calls)

    assert found["dbgrains_turns"] == 1
    assert found["dbgrains_activations_started_total/till"] == 1
    assert found["dbgrains_shards/open"] == 1
    assert found["dbgrains_lease_left_seconds"] > 0
    assert samples(page(member), "test")["dbgrains_activations_ended_total/till/member left"] == 1


async def test_registration_is_reported_as_lease():
    config = ClusterConfig()
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Cart], redis=redis.url, lookup=PartitionIdentityLookup(), config=config) as cluster,
    ):
        await until(lambda: 0 < samples(page(cluster), "shop")["dbgrains_lease_left_seconds"] <= config.lease.ttl_s)


@pytest.mark.slow
async def test_redis_is_measured_by_operation():
    async with (
        EmbeddedRedis() as redis,
        Cluster("shop", kinds=[Cart], redis=redis.url, config=ClusterConfig.for_tests()) as cluster,
    ):
        await cluster.grain(Cart, "1").add()
        found = samples(page(cluster))

    assert found["dbgrains_storage_operations_total/claim/ok"] >= 1
    assert 0 < found["dbgrains_storage_operation_seconds_total/claim"] < 60


@pytest.mark.gate
async def test_member_serves_dedicated_port():
    server = MetricsServer(port=0)
    async with Cluster("shop", kinds=[Cart], extensions=[server]), httpx.AsyncClient() as client:
        answer = await client.get(f"http://127.0.0.1:{server.port}/metrics")
        with pytest.raises(ConfigError, match="port"):
            await MetricsServer(server.port).start(Cluster("other"))

    assert samples(answer.content)["dbgrains_cluster_state/running"] == 1


async def test_application_server_includes_cluster(cluster: Cluster):
    registry = CollectorRegistry()
    Counter("orders", "Orders", ["cluster"], registry=registry).labels("shop").inc()
    registry.register(ClusterCollector(cluster))
    with httpx.Client(transport=httpx.WSGITransport(make_wsgi_app(registry))) as client:
        answer = await asyncio.to_thread(client.get, "http://shop/metrics")  # WSGI servers collect in another thread

    found = samples(answer.content)
    assert (found["orders_total"], found["dbgrains_members/active"], found["dbgrains_turns"]) == (1, 1, 0)


async def test_two_clusters_share_metric_families(cluster: Cluster):
    registry = CollectorRegistry()
    async with Cluster("bank") as bank:
        registry.register(ClusterCollector(cluster, bank))
        text = generate_latest(registry).decode()

    assert text.count("# TYPE dbgrains_cluster_state gauge") == 1
    assert {'cluster="shop"', 'cluster="bank"'} <= set(re.findall(r'cluster="\w+"', text))


async def test_blocked_loop_reports_lag(cluster: Cluster, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(metrics, "READ_S", 0.05)
    with ThreadPoolExecutor(1) as elsewhere:
        found = samples(elsewhere.submit(page, cluster).result())

    assert found == {"dbgrains_event_loop_lag_seconds": 0.05}


async def test_health_app_metrics_are_opt_in(cluster: Cluster):
    async def asked(**options: bool) -> httpx.Response:
        transport = httpx.ASGITransport(app=health_app(cluster, **options))
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
            return await client.get("/metrics")

    assert (await asked()).status_code == 404
    answer = await asked(metrics=True)
    assert answer.headers["content-type"].startswith("text/plain")
    assert samples(answer.content)["dbgrains_members_unreachable"] == 0


async def test_opentelemetry_reads_same_metrics(cluster: Cluster):
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    observe(cluster, provider)

    data = reader.get_metrics_data()

    [scope] = data.resource_metrics[0].scope_metrics
    found = {metric.name: metric for metric in scope.metrics}
    [members] = [point for point in found["dbgrains.members"].data.data_points if point.attributes["state"] == "active"]
    assert (members.value, members.attributes["dbgrains.cluster"]) == (1, "shop")
    assert found["dbgrains.event_loop_lag_seconds"].unit == "s"
    provider.shutdown()


class Lines(StringIO):
    """Text of an exporter, as the points of each collection."""

    def collections(self) -> Iterator[dict[str, list[dict[str, object]]]]:
        for line in self.getvalue().splitlines():
            [resource] = json.loads(line)["resource_metrics"]
            [scope] = resource["scope_metrics"]
            yield {metric["name"]: metric["data"]["data_points"] for metric in scope["metrics"]}


def test_exporter_gets_final_metrics(caplog: pytest.LogCaptureFixture):
    lines = Lines()
    exporter = ConsoleMetricExporter(lines, formatter=lambda data: data.to_json(indent=None) + "\n")
    provider = MeterProvider([PeriodicExportingMetricReader(exporter)])

    async def main() -> None:
        async with Cluster("shop", kinds=[Cart]) as cluster:
            observe(cluster, provider)
            await asyncio.to_thread(provider.force_flush)
            await cluster.grain(Cart, "1").add()

    with caplog.at_level(logging.WARNING):
        asyncio.run(main())
        provider.shutdown()

    first, *_, last = (found for found in lines.collections() if found)
    assert {"dbgrains.members", "dbgrains.turn_longest_seconds", "dbgrains.mailbox_messages"} <= first.keys()
    assert sum(point["value"] for point in last["dbgrains.activations_started"]) == 1  # type: ignore[misc]
    assert not caplog.records


async def test_available_before_start_and_after_leave():
    cluster = Cluster("shop", kinds=[Cart])
    assert samples(page(cluster))["dbgrains_cluster_state/new"] == 1
    async with cluster:
        pass
    assert samples(page(cluster))["dbgrains_cluster_state/stopped"] == 1
