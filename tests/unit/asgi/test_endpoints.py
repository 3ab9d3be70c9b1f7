"""Grain injection into endpoints, the cluster's lifespan, and the lame-duck delay of shutdown signals."""

import asyncio
import os
import signal
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Annotated, Any

import httpx
import pytest
from fastapi import Depends, FastAPI, Request
from fastapi.responses import JSONResponse
from google.protobuf.wrappers_pb2 import Int64Value
from structlog.testing import capture_logs

from dbgrains import (
    ActorFailedError,
    Cluster,
    ClusterConfig,
    ClusterNotRunningError,
    ClusterState,
    ClusterStateError,
    ConfigError,
    DbgrainsError,
    Grain,
    GrainError,
    IdentityRefusedError,
    InvalidIdentityError,
    MessageTooLargeError,
    Outcome,
    OverloadedError,
    RequestError,
    RequestTimeoutError,
    SingleNodeIdentityLookup,
    StorageUnavailableError,
)
from dbgrains.asgi import cluster_lifespan, grain, health_app, http_headers, http_status, shutdown
from dbgrains.core.cluster.internals import internals
from tests.support.waiting import until
from tests.unit.asgi.tally import Tally, TallyActor, TallyClient


class Basket(Grain):
    """Counts."""

    def __init__(self) -> None:
        self.count = 0

    async def add(self, count: int = 1) -> int:
        self.count += count
        return self.count


def new_cluster() -> Cluster:
    return Cluster(name="web", lookup=SingleNodeIdentityLookup(), kinds=[Basket])


def application(cluster: Cluster | Callable[[], Cluster] | None = None, **options: Any) -> FastAPI:
    app = FastAPI(lifespan=cluster_lifespan(cluster, **options) if cluster is not None else None)

    @app.post("/baskets/{user}")
    async def add(basket: Annotated[Basket, Depends(grain(Basket, "user", timeout=5.0))], count: int = 1) -> int:
        return await basket.add(count)

    @app.post("/basket")
    async def add_to(basket: Annotated[Basket, Depends(grain(Basket, "user"))]) -> int:
        return await basket.add()

    @app.exception_handler(RequestError)
    @app.exception_handler(InvalidIdentityError)
    async def failed(request: Request, error: DbgrainsError) -> JSONResponse:
        return JSONResponse({"error": str(error)}, http_status(error))

    if cluster is not None:
        app.mount("/health", health_app())
    return app


@asynccontextmanager
async def running(app: FastAPI) -> AsyncIterator[httpx.AsyncClient]:
    """Run the application as a server would, without a server."""
    async with app.router.lifespan_context(app) as state:
        inner: Any = app

        async def with_state(scope: Any, receive: Any, send: Any) -> None:
            await inner(scope | {"state": dict(state or {})}, receive, send)

        transport = httpx.ASGITransport(app=with_state)
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
            yield client


async def test_cluster_follows_application_lifespan():
    cluster = new_cluster()

    async with running(application(cluster)):
        assert cluster.state is ClusterState.RUNNING

    assert cluster.state is ClusterState.STOPPED


def test_cluster_factory_allows_repeated_startup():
    """Each startup runs in a new event loop, as with FastAPI's TestClient."""
    app = application(new_cluster)

    async def use() -> tuple[str, int]:
        async with running(app) as client:
            ready, count = await client.get("/health/readyz"), await client.post("/baskets/ada")
        return ready.json()["status"], count.json()

    assert [asyncio.run(use()) for _ in range(2)] == [("ok", 1), ("ok", 1)]


async def test_lifespans_compose():
    @asynccontextmanager
    async def lifespan(app: FastAPI) -> AsyncIterator[Any]:
        async with cluster_lifespan(new_cluster)(app) as state:
            yield {**state, "greeting": "hello"}

    app = FastAPI(lifespan=lifespan)

    @app.get("/")
    async def greet(request: Request) -> list[str]:
        return [request.state.greeting, request.state.cluster.name]

    async with running(app) as client:
        assert (await client.get("/")).json() == ["hello", "web"]


async def test_grain_is_injected_from_path():
    async with running(application(new_cluster())) as client:
        answers = [await client.post(path) for path in ("/baskets/ada", "/baskets/ada?count=4", "/baskets/bob")]
        by_query = await client.post("/basket?user=ada")

    assert [answer.json() for answer in answers] == [1, 5, 1]
    assert by_query.json() == 6


async def test_generated_client_is_injected():
    cluster = Cluster(name="web", lookup=SingleNodeIdentityLookup(), kinds=[TallyActor.kind(Tally)])
    app = FastAPI(lifespan=cluster_lifespan(cluster))

    @app.post("/tallies/{name}/{number}")
    async def add(number: int, tally: Annotated[TallyClient, Depends(grain(TallyClient, "name", timeout=5.0))]) -> int:
        return (await tally.add(Int64Value(value=number))).value

    async with running(app) as client:
        answers = [await client.post(path) for path in ("/tallies/a/2", "/tallies/a/3", "/tallies/b/4")]

    assert [answer.json() for answer in answers] == [2, 5, 4]


async def test_invalid_identity_is_client_error():
    async with running(application(new_cluster())) as client:
        answer = await client.post(f"/baskets/{'x' * 2000}")
        missing = await client.post("/basket")

    assert answer.status_code == 400
    assert missing.status_code == 422


async def test_openapi_names_parameter():
    paths = application(new_cluster()).openapi()["paths"]

    parameters = {one["name"]: one["in"] for one in paths["/baskets/{user}"]["post"]["parameters"]}
    assert parameters == {"user": "path", "count": "query"}


async def test_missing_cluster_is_reported():
    async with running(application()) as client:
        with pytest.raises(ConfigError, match="cluster_lifespan"):
            await client.post("/baskets/ada")


@pytest.mark.parametrize(("cls", "parameter"), [(dict, "user"), (TallyActor, "user"), (Basket, "not a name")])
def test_invalid_grain_or_parameter_is_rejected(cls: Any, parameter: str):
    with pytest.raises(ConfigError, match=r"grain\("):
        grain(cls, parameter)


@pytest.mark.parametrize(
    ("error", "status"),
    [
        (InvalidIdentityError("x"), 400),
        (IdentityRefusedError("x"), 404),
        (MessageTooLargeError("x"), 413),
        (RequestTimeoutError("x"), 504),
        (OverloadedError("x"), 503),
        (StorageUnavailableError("x"), 503),
        (ClusterNotRunningError("x"), 503),
        (ClusterStateError("x"), 500),
        (RequestError("x"), 500),
        (MessageTooLargeError("the answer", outcome=Outcome.RAN), 500),
        (GrainError("x", code="bad_count"), 422),
        (GrainError("x", code="not_implemented"), 501),
        (GrainError("x"), 500),
        (GrainError("x", type_name="KeyError"), 500),
        (GrainError("x", type_name="StorageUnavailableError"), 503),
        (GrainError("x", type_name="RequestTimeoutError"), 504),
        (GrainError("x", type_name="InvalidIdentityError"), 500),
        (ActorFailedError("x", type_name="OverloadedError", text=""), 503),
    ],
)
def test_errors_map_to_status_codes(error: DbgrainsError, status: int):
    assert http_status(error) == status


def test_response_has_retry_after():
    assert http_headers(StorageUnavailableError("x", retry_after_s=6.1)) == {"Retry-After": "7"}
    assert http_headers(GrainError("x", type_name="StorageUnavailableError")) == {"Retry-After": "1"}
    assert http_headers(GrainError("x", code="bad_count")) == {}


class TestLameDuck:
    """SIGTERM turns readiness off at once, and reaches the server later."""

    @pytest.fixture
    def heard(self) -> Any:
        """What the server's own handler heard."""
        heard: list[int] = []
        before = signal.signal(signal.SIGTERM, lambda number, frame: heard.append(number))
        yield heard
        signal.signal(signal.SIGTERM, before)

    @pytest.mark.gate
    async def test_health_checks_fail_before_server_gets_signal(self, heard: list[int]):
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=0.3)) as client:
            assert (await client.get("/health/readyz")).status_code == 200
            os.kill(os.getpid(), signal.SIGTERM)
            await until(lambda: cluster.is_leaving)

            assert heard == []
            assert (await client.get("/health/readyz")).status_code == 503
            assert (await client.post("/baskets/ada")).json() == 1
            await until(lambda: heard == [signal.SIGTERM])

    async def test_duplicate_signal_is_ignored(self, heard: list[int]):
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=3600.0)) as client:
            signal.raise_signal(signal.SIGTERM)
            signal.raise_signal(signal.SIGTERM)
            await until(lambda: cluster.is_leaving)

            assert (await client.post("/baskets/ada")).json() == 1
            assert heard == []

    async def test_second_signal_is_not_delayed(self, heard: list[int], monkeypatch):
        monkeypatch.setattr("dbgrains.process.signals.DUPLICATE_WINDOW_S", 0)
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=3600.0)):
            os.kill(os.getpid(), signal.SIGTERM)
            await until(lambda: cluster.is_leaving)
            os.kill(os.getpid(), signal.SIGTERM)
            await until(lambda: heard == [signal.SIGTERM])

    async def test_signal_handler_is_restored(self, heard: list[int]):
        async with running(application(new_cluster(), lame_duck_s=1.0)):
            assert heard == []

        os.kill(os.getpid(), signal.SIGTERM)
        await until(lambda: heard == [signal.SIGTERM])

    @pytest.mark.gate
    async def test_loop_signal_handlers_are_delayed_too(self, heard: list[int]):
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, heard.append, 1)
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=0.3)):
            os.kill(os.getpid(), signal.SIGTERM)
            await until(lambda: cluster.is_leaving)
            assert heard == []

            await until(lambda: heard == [1])

    async def test_stopped_cluster_stops_server(self, heard: list[int]):
        cluster = new_cluster()
        async with running(application(cluster)):
            await cluster.shutdown()

            await until(lambda: heard == [signal.SIGTERM])

    async def test_operator_stops_server_before_cluster(self, heard: list[int]):
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=0.1)):
            internals(cluster).lifecycle.leave_by_command("an operator asked for it")
            await until(lambda: heard == [signal.SIGTERM])

            assert cluster.state is ClusterState.RUNNING
            assert cluster.is_leaving

        assert cluster.state is ClusterState.STOPPED

    async def test_cluster_stops_if_server_ignores_operator(self, heard: list[int]):
        config = ClusterConfig(shutdown_timeout_s=0.1)
        cluster = Cluster(name="web", lookup=SingleNodeIdentityLookup(), config=config)
        async with running(application(cluster)):
            internals(cluster).lifecycle.leave_by_command("an operator asked for it")

            await until(lambda: cluster.state is ClusterState.STOPPED)
        assert heard == [signal.SIGTERM]

    async def test_unstoppable_server_logs_and_fails_liveness(self):
        cluster = new_cluster()
        async with running(application(cluster)) as client:
            with capture_logs() as lines:
                await cluster.shutdown()
                await until(lambda: any("restart it" in line["event"] for line in lines))

            assert (await client.get("/health/livez")).status_code == 503

    @pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
    async def test_no_delay_passes_signal_and_closes_streams(self, heard: list[int], number: int):
        before = signal.signal(signal.SIGINT, lambda number, frame: heard.append(number))
        cluster = new_cluster()
        try:
            async with running(application(cluster)):
                os.kill(os.getpid(), number)
                await until(lambda: heard == [number])

                assert cluster.closing.is_reached
                assert cluster.state is ClusterState.RUNNING
        finally:
            signal.signal(signal.SIGINT, before)

    @pytest.mark.gate
    async def test_streams_continue_during_delay(self, heard: list[int]):
        cluster = new_cluster()
        async with running(application(cluster, lame_duck_s=0.2)):
            os.kill(os.getpid(), signal.SIGTERM)
            await until(lambda: cluster.is_leaving)

            assert not cluster.closing.is_reached
            await until(lambda: heard == [signal.SIGTERM])
            assert cluster.closing.is_reached

    def test_invalid_duration_is_rejected(self):
        with pytest.raises(ConfigError, match="lame_duck_s"):
            cluster_lifespan(new_cluster(), lame_duck_s=-1.0)

    async def test_ineffective_delay_warns(self, monkeypatch: pytest.MonkeyPatch):
        monkeypatch.setattr(shutdown, "CHECK_INTERVAL_S", 0.01)

        async def reason() -> str:
            with capture_logs() as lines:
                async with running(application(new_cluster(), lame_duck_s=1.0)):
                    [line] = await until(lambda: [line for line in lines if "no effect" in line["event"]])
            return str(line["reason"])

        assert "nothing in this process handles SIGTERM" in await reason()
        before = signal.signal(signal.SIGTERM, lambda number, frame: None)
        try:
            assert "doesn't run in the main thread" in await asyncio.to_thread(lambda: asyncio.run(reason()))
        finally:
            signal.signal(signal.SIGTERM, before)

    async def test_signals_are_untouched_off_main_thread(self, heard: list[int]):
        async def scenario() -> None:
            async with running(application(new_cluster(), lame_duck_s=1.0)) as client:
                assert (await client.post("/baskets/ada")).json() == 1

        await asyncio.to_thread(asyncio.run, scenario())
