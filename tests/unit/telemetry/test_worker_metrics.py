"""The metrics page of a web server with several workers on one port."""

from collections.abc import AsyncIterator

import httpx
import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dbgrains import Cluster, Grain
from dbgrains.asgi import health_app
from dbgrains.telemetry import worker_metrics
from dbgrains.telemetry.call_metrics import CallMetrics
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of


class Cart(Grain):
    async def add(self) -> None: ...


@pytest.fixture
def port(monkeypatch: pytest.MonkeyPatch) -> int:
    """The port of a server whose workers are the members of the test."""
    monkeypatch.setenv("SERVER_SOFTWARE", "gunicorn/23")
    return 8000


@pytest.fixture
async def shop() -> AsyncIterator[ClusterFixture]:
    async with cluster_of(2, kinds=[Cart], extensions=lambda: [CallMetrics()]) as shop:
        for number in range(8):
            await shop.members[0].grain(Cart, str(number)).add()
        yield shop


async def page_of(worker: Cluster, port: int) -> str:
    """Return the metrics page that a worker serves on this port."""
    transport = httpx.ASGITransport(health_app(worker, metrics=True))
    async with httpx.AsyncClient(transport=transport, base_url=f"http://127.0.0.1:{port}") as prometheus:
        return (await prometheus.get("/metrics")).text


def started(page: str) -> dict[str, float]:
    """Return the number of cart activations that each member has started."""
    families = {family.name: family for family in text_string_to_metric_families(page)}
    samples = families["dbgrains_activations_started"].samples
    return {one.labels["member"]: one.value for one in samples if one.labels["kind"] == "cart"}


async def test_each_worker_serves_all_metrics(shop: ClusterFixture, port: int):
    first, second = [await page_of(worker, port) for worker in shop.members]

    assert started(first) == started(second) == {one.member.address: one.activation_count for one in shop.members}
    assert sum(started(first).values()) == 8
    names = [line.split()[2] for line in first.splitlines() if line.startswith("# TYPE")]
    assert len(names) == len(set(names))


async def test_other_ports_are_excluded(shop: ClusterFixture, port: int):
    asked, other = shop.members
    await page_of(other, port + 1)

    assert list(started(await page_of(asked, port))) == [asked.member.address]


async def test_servers_merge_after_shared_port_scrape(shop: ClusterFixture):
    first, second = [await page_of(server, 8000) for server in shop.members]

    assert (len(started(first)), len(started(second))) == (1, 2)


@pytest.mark.gate
async def test_scrapes_leave_no_files_open(shop: ClusterFixture, port: int):
    await page_of(shop.members[0], port)
    before = psutil.Process().num_fds()

    for _ in range(10):
        await page_of(shop.members[0], port)

    assert psutil.Process().num_fds() < before + 10


@pytest.mark.short_lease
async def test_slow_worker_is_omitted(shop: ClusterFixture, port: int, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(worker_metrics, "RESPONSE_S", 0.05)
    asked, other = shop.members
    address = other.member.address
    await shop.kill(other, noticed=False)

    page = await page_of(asked, port)

    assert list(started(page)) == [asked.member.address]
    assert f"# {address} is not in here: " in page


async def test_unsupported_worker_is_named(shop: ClusterFixture, port: int, monkeypatch: pytest.MonkeyPatch):
    asked, other = shop.members
    monkeypatch.setattr("dbgrains.management.member.operator.METRICS_REPORTERS", [])  # no metrics page

    page = (await worker_metrics.page_of_workers(asked, port)).decode()

    assert list(started(page)) == [asked.member.address]
    assert f"# {other.member.address} is not in here: " in page
