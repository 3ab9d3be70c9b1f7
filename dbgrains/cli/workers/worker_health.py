"""`dbgrains run --health-port`: the probes and metrics of all workers on one port.

The supervisor serves the port, so it responds even while a worker is frozen or restarts. For each request, it queries
every worker on a loopback socket that the worker inherited. A query is one connection: the supervisor sends a line with
the name of a probe or `metrics`, and the worker replies and closes it.
"""

import asyncio
import socket
from collections.abc import AsyncIterator, Generator, Mapping
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from importlib.util import find_spec
from typing import Final

import msgspec
from starlette.types import Receive, Scope, Send
lazy import uvicorn

from dbgrains.asgi.health import PROBES, ProbeResult, metrics_response, probe_response, run_probe
from dbgrains.cli.workers.worker_processes import LOOPBACK
from dbgrains.cluster.cluster import Cluster
from dbgrains.config.checks import check_installed
from dbgrains.errors import ConfigError
from dbgrains.remote.transport.dialing import open_socket
lazy from dbgrains.telemetry.worker_metrics import RESPONSE_S, merge_pages

PROBE_TIMEOUT_S: Final = 0.8
"""Below the default timeout of a Kubernetes probe, so that one frozen worker cannot fail liveness."""

CONNECTIONS_MAX: Final = 64
"""Further HTTP requests get 503, because each needs a connection to every worker."""

_HAS_METRICS: Final = find_spec("prometheus_client") is not None
_SILENT: Final = ProbeResult(passed=False, checks={"process": "starting, stopping or not responding"}, notes={})


class WorkersHealthApp:
    """The supervisor's ASGI application. `ports` is `WorkerProcesses.query_ports`.

    Startup and readiness require all workers. Liveness requires only one, because the supervisor replaces a dead
    worker, whereas a restart of the container would also stop the healthy ones.
    """

    def __init__(self, ports: Mapping[int, int | None]) -> None:
        self._ports = ports

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        if _HAS_METRICS and str(scope["path"]).endswith("/metrics"):
            response = metrics_response(await self._metrics())
        else:
            response = await probe_response(scope, self._probe)
        await response(scope, receive, send)

    async def _probe(self, probe: str) -> ProbeResult:
        checks: dict[str, str] = {}
        notes: dict[str, str] = {}
        for worker, reply in (await self._query_all(probe, PROBE_TIMEOUT_S)).items():
            result = _SILENT if reply is None else msgspec.json.decode(reply, type=ProbeResult)
            problems = [f"{check}: {found}" for check, found in result.checks.items() if found != "ok"]
            checks[worker] = "; ".join(problems) or "ok"
            notes |= result.notes
        outcomes = set(checks.values())
        passed = ("ok" in outcomes) if probe == "livez" else (outcomes == {"ok"})
        return ProbeResult(passed, checks, notes)

    async def _metrics(self) -> bytes:
        pages = await self._query_all("metrics", RESPONSE_S)
        silent = "".join(f"# {worker} did not respond\n" for worker, page in pages.items() if page is None)
        return merge_pages(page for page in pages.values() if page is not None) + silent.encode()

    async def _query_all(self, query: str, timeout_s: float) -> dict[str, bytes | None]:
        queries = {f"worker {number}": _query(port, query, timeout_s) for number, port in self._ports.items()}
        return dict(zip(queries, await asyncio.gather(*queries.values()), strict=True))


async def _query(port: int | None, query: str, timeout_s: float) -> bytes | None:
    """Return a worker's reply, or None if no complete reply arrives in time."""
    if port is None:
        return None
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(sock=await open_socket(LOOPBACK, port, timeout_s=timeout_s))
            with closing(writer):
                writer.write(f"{query}\n".encode())
                return msgspec.msgpack.decode(await reader.read(), type=bytes)
    except OSError, msgspec.DecodeError:
        return None


@asynccontextmanager
async def serving_health(app: WorkersHealthApp, host: str, port: int) -> AsyncIterator[None]:
    """Serve the supervisor's port. Raises ConfigError if it cannot be bound."""
    check_installed("--health-port", "uvicorn", extra="cli")

    class Server(uvicorn.Server):
        @contextmanager
        def capture_signals(self) -> Generator[None]:
            yield  # the supervisor handles them

    try:
        listener = socket.create_server((host, port), family=socket.AF_INET6 if ":" in host else socket.AF_INET)
    except OSError as error:
        raise ConfigError(
            f"cannot listen on port {port} of {host!r}: {error.strerror}; change --health-port or --health-host"
        ) from error
    config = uvicorn.Config(
        app, log_level="warning", lifespan="off", ws="none", workers=1, limit_concurrency=CONNECTIONS_MAX,
        timeout_graceful_shutdown=1,
    )  # fmt: skip
    server = Server(config)
    with listener:
        serving = asyncio.create_task(server.serve([listener]))
        try:
            yield
        finally:
            server.should_exit = True
            await serving


async def serve_queries(cluster: Cluster, listener: socket.socket) -> asyncio.Server:
    """In a worker, reply to the supervisor's queries."""

    async def reply(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, ValueError):
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                query = (await reader.readline()).decode().strip()
            writer.write(msgspec.msgpack.encode(await _reply_to(cluster, query)))

    return await asyncio.start_server(reply, sock=listener)


async def _reply_to(cluster: Cluster, query: str) -> bytes | None:
    if query == "metrics" and _HAS_METRICS:
        from dbgrains.telemetry.prometheus import page

        return page(cluster)
    return msgspec.json.encode(await run_probe(cluster, query)) if query in PROBES else None
