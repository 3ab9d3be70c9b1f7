"""Health probes return 200 when healthy, and otherwise 503 with the reason."""

from collections.abc import AsyncIterator
from dataclasses import dataclass, replace

import httpx
import pytest

from dbgrains import Cluster, ClusterConfig, SingleNodeIdentityLookup
from dbgrains.asgi import health_app
from dbgrains.core.cluster.internals import internals
from dbgrains.core.cluster.lifecycle import LeaveHandler

OK = {"loop": "ok", "cluster": "ok"}
READY = {"joined": "ok", "draining": "ok", "members": "ok", "storage": "ok"}


class WithStorage(SingleNodeIdentityLookup):
    """A lookup whose database does what the test says."""

    trouble = ""
    has_opened = True


@dataclass
class ProbedMember:
    cluster: Cluster
    lookup: WithStorage
    client: httpx.AsyncClient

    async def probe(self, name: str) -> tuple[int, dict[str, str]]:
        answer = await self.client.get(f"/health/{name}")
        return answer.status_code, answer.json()["checks"]


@pytest.fixture
async def probed() -> AsyncIterator[ProbedMember]:
    lookup = WithStorage()
    cluster = Cluster(name="web", lookup=lookup, config=replace(ClusterConfig(), rejoin=False))
    transport = httpx.ASGITransport(app=health_app(cluster))
    async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
        yield ProbedMember(cluster, lookup, client)
    await cluster.shutdown()


async def test_alive_before_startup(probed: ProbedMember):
    assert await probed.probe("livez") == (200, OK)
    assert await probed.probe("startupz") == (503, {"joined": "new"})
    assert await probed.probe("readyz") == (503, {"joined": "new", "draining": "ok"})


async def test_ready_after_join(probed: ProbedMember):
    await probed.cluster.start_member()

    assert await probed.probe("livez") == (200, OK)
    assert await probed.probe("startupz") == (200, {"joined": "ok"})
    assert await probed.probe("readyz") == (200, READY)


@pytest.mark.parametrize("url", ["http://test/", "http://test/health", "http://test/health/"])
async def test_root_path_reports_readiness(probed: ProbedMember, url: str):
    transport = httpx.ASGITransport(app=health_app(probed.cluster), root_path="/health" if "health" in url else "")
    async with httpx.AsyncClient(transport=transport) as client:
        before = await client.get(url)
        await probed.cluster.start_member()
        after = await client.get(url)

    assert (before.status_code, after.status_code) == (503, 200)
    assert after.json()["checks"] == READY


async def test_leaving_member_is_alive_but_not_ready(probed: ProbedMember):
    await probed.cluster.start_member()

    probed.cluster.prepare_to_leave()

    assert (await probed.probe("readyz"))[0] == 503
    assert (await probed.probe("readyz"))[1]["draining"] == "it is about to leave"
    assert await probed.probe("livez") == (200, OK)


async def test_self_stopped_cluster_is_not_alive(probed: ProbedMember):
    await probed.cluster.start_member()
    await probed.cluster.shutdown()

    assert await probed.probe("livez") == (503, {"loop": "ok", "cluster": "it has stopped by itself"})
    assert (await probed.probe("readyz"))[1]["joined"] == "stopped"


async def test_member_removed_by_operator_is_not_alive(probed: ProbedMember):
    await probed.cluster.start_member()
    internals(probed.cluster).lifecycle.leave_handler = LeaveHandler(begin=lambda: None, within_s=60.0)
    internals(probed.cluster).lifecycle.leave_by_command("an operator asked for it")
    await probed.cluster.shutdown()

    assert await probed.probe("livez") == (503, {"loop": "ok", "cluster": "it has left, an operator asked for it"})
    assert (await probed.probe("readyz"))[0] == 503


async def test_not_ready_if_grains_could_never_start(probed: ProbedMember):
    await probed.cluster.start_member()
    probed.lookup.has_opened = False
    probed.lookup.trouble = "closed for 8 s"

    assert await probed.probe("readyz") == (503, READY | {"storage": "closed for 8 s"})


async def test_later_storage_outage_is_only_reported(probed: ProbedMember):
    await probed.cluster.start_member()
    probed.lookup.trouble = "no answer"

    answer = await probed.client.get("/health/readyz")

    assert answer.status_code == 200
    assert answer.json() == {"status": "ok", "checks": READY, "notes": {"storage": "no answer"}}


async def test_unknown_path_and_method_are_rejected(probed: ProbedMember):
    assert (await probed.client.get("/health/other")).status_code == 404
    answer = await probed.client.post("/health/livez")
    assert (answer.status_code, answer.headers["allow"]) == (405, "GET, HEAD")
    answer = await probed.client.head("/health/livez")
    assert (answer.status_code, answer.content) == (200, b"")
    assert int(answer.headers["content-length"]) > 0
