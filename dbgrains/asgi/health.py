"""Health probes of a web process, for process managers and load balancers."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, Final

from starlette.responses import JSONResponse, Response
from starlette.types import Receive, Scope, Send

from dbgrains.asgi.lifespan import cluster_of
from dbgrains.asgi.paths import route_path
from dbgrains.asgi.protocols import is_http
from dbgrains.cluster.cluster import Cluster
from dbgrains.config import described
from dbgrains.config.checks import check_installed
from dbgrains.core.cluster.lifecycle import ClusterState
from dbgrains.errors import ConfigError
from dbgrains.interfaces.plugins import StoredLookup, StoredProvider
from dbgrains.management.member.databases import DATABASES
lazy from dbgrains.telemetry.worker_metrics import page_of_workers

METRICS_TYPE: Final = "text/plain; version=0.0.4; charset=utf-8"
"""Content type of the Prometheus text format."""

_UNCACHED: Final = {"cache-control": "no-store"}

_DATABASE_WAIT_S: Final = 0.2
"""Far below the timeout of a probe, so that a database that hangs cannot fail it."""


def health_app(cluster: Cluster | None = None, *, metrics: bool = False) -> HealthApp:
    """Create an ASGI application with `/livez`, `/readyz` and `/startupz`. Mount it, or serve it on a separate port.

    Its root path is an alias of `/readyz`. `cluster` defaults to the one that `cluster_lifespan` started for the parent
    application.

    `metrics=True` adds `/metrics`, with the Prometheus metrics of all workers of this server. It needs the `prometheus`
    extra.
    """
    return HealthApp(cluster, metrics=metrics)


class HealthApp:
    """The ASGI application that `health_app` returns. Each probe responds 200 or 503, with its checks as JSON.

    * `/livez`: the event loop is responsive, and the cluster has not stopped permanently. On failure, restart the
      process.
    * `/readyz`: the process has joined and is not draining. A member has been able to activate grains, and has reached
      another member if there is one. A client knows a member that hosts a kind. On failure, route no requests to the
      process.
    * `/startupz`: the process has joined at least once. Ignore the other probes until it passes.

    A database outage after startup does not fail readiness, because it would take every process out of rotation. It is
    reported in `notes` instead.
    """

    def __init__(self, cluster: Cluster | None, *, metrics: bool = False) -> None:
        if cluster is not None and not isinstance(cluster, Cluster):
            raise ConfigError(f"health_app: got {described(cluster)}; expected a Cluster")
        self._cluster = cluster
        self._metrics: Callable[[Cluster, int | None], Awaitable[bytes]] | None = None
        if metrics:
            check_installed("health_app(metrics=True)", "prometheus_client", extra="prometheus")
            self._metrics = page_of_workers

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if not await is_http(scope, receive, send):
            return
        if self._metrics is not None and str(scope["path"]).endswith("/metrics"):
            _, port = scope.get("server") or (None, None)
            response = metrics_response(await self._metrics(self._cluster or cluster_of(scope), port))
        else:
            response = await probe_response(scope, lambda probe: run_probe(self._cluster or cluster_of(scope), probe))
        await response(scope, receive, send)


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The verdict of a probe. Each check is "ok" or a problem, and `notes` are problems that do not fail it."""

    passed: bool
    checks: dict[str, str]
    notes: dict[str, str]


async def run_probe(cluster: Cluster, probe: str) -> ProbeResult:
    checks = PROBES[probe](cluster)
    notes = await _outages(cluster) if probe == "readyz" and cluster.state is ClusterState.RUNNING else {}
    return ProbeResult(all(found == "ok" for found in checks.values()), checks, notes)


async def probe_response(scope: Scope, run: Callable[[str], Awaitable[ProbeResult]]) -> Response:
    """Run the probe that the last path segment names. The root path selects readiness."""
    name = str(scope["path"]).rstrip("/").rpartition("/")[2]
    is_root = not route_path(scope).strip("/")
    if name not in PROBES and not is_root:
        return JSONResponse({"status": "unknown", "probes": sorted(PROBES)}, HTTPStatus.NOT_FOUND, _UNCACHED)
    if scope["method"] not in ("GET", "HEAD"):
        headers = _UNCACHED | {"allow": "GET, HEAD"}
        return JSONResponse({"status": "unknown", "allowed": "GET, HEAD"}, HTTPStatus.METHOD_NOT_ALLOWED, headers)
    result = await run(name if name in PROBES else "readyz")
    body: dict[str, Any] = {"status": "ok" if result.passed else "unavailable", "checks": result.checks}
    if result.notes:
        body["notes"] = result.notes
    return JSONResponse(body, HTTPStatus.OK if result.passed else HTTPStatus.SERVICE_UNAVAILABLE, _UNCACHED)


def metrics_response(page: bytes) -> Response:
    return Response(page, headers=_UNCACHED, media_type=METRICS_TYPE)


def _live(cluster: Cluster) -> dict[str, str]:
    if cluster.state is not ClusterState.STOPPED:
        return {"loop": "ok", "cluster": "ok"}
    # Fail even after an operator's drain: the process cannot serve requests without its cluster.
    ordered = cluster.asked_to_leave
    return {"loop": "ok", "cluster": f"it has left, {ordered}" if ordered else "it has stopped by itself"}


def _ready(cluster: Cluster) -> dict[str, str]:
    """The readiness checks by name, each with "ok" or the reason that it fails."""
    joined = cluster.state is ClusterState.RUNNING
    checks = {
        "joined": "ok" if joined else cluster.state.value,
        "draining": "it is about to leave" if cluster.is_leaving else "ok",
    }
    if not joined:
        return checks
    if cluster.is_client:
        members = cluster.member_list
        checks["members"] = "ok" if any(member.kinds for member in members.members) else members.describe()
    else:
        checks["members"] = _reached_members(cluster)
    if not cluster.is_client and isinstance(cluster.lookup, StoredLookup):
        checks["storage"] = "ok" if cluster.lookup.has_opened else cluster.lookup.trouble or "ok"
    elif isinstance(cluster.provider, StoredProvider):
        checks["storage"] = "ok"  # joining required reading the membership list
    return checks


def _started(cluster: Cluster) -> dict[str, str]:
    return {"joined": "ok" if cluster.joined.is_reached else cluster.state.value}


PROBES: Final = {"livez": _live, "readyz": _ready, "startupz": _started}


async def _outages(cluster: Cluster) -> dict[str, str]:
    """Return the error of each database that rejects writes, and under `storage` the error that blocks activations."""
    statuses = await DATABASES.require(cluster).current(_DATABASE_WAIT_S)
    errors = {"storage": _storage_error(cluster)} | {status.database: status.error for status in statuses}
    return {name: error for name, error in errors.items() if error}


def _storage_error(cluster: Cluster) -> str:
    """Return the current storage error that affects activation or membership, or "" if there is none."""
    if not cluster.is_client and isinstance(cluster.lookup, StoredLookup) and cluster.lookup.trouble:
        return cluster.lookup.trouble
    return cluster.provider.trouble if isinstance(cluster.provider, StoredProvider) else ""


def _reached_members(cluster: Cluster) -> str:
    """Return "ok" if this process is alone or has reached another member since it joined, otherwise the problem."""
    others = {member.id for member in cluster.member_list.members} - {cluster.member_id}
    if not others or not others <= cluster.member_list.unreachable:
        return "ok"
    if others & cluster.gossip.snapshot().keys():  # all are unreachable now, but their gossip arrived earlier
        return "ok"
    return f"it has reached none of the {len(others)} other members since it joined"
