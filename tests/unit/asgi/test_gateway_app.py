"""Grains for HTTP clients: paths, arguments, results, errors, streams and limits, as a client sees them."""

import asyncio
import json
import threading
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from datetime import date
from typing import Any, ClassVar
from urllib.parse import quote

import httpx
import pydantic
import pytest
from fastapi import Body, FastAPI, HTTPException, Request
from playwright.async_api import expect
from structlog.testing import capture_logs

from dbgrains import (
    AccessDeniedError,
    AccessPolicy,
    Cluster,
    ClusterConfig,
    ConfigError,
    DbgrainsError,
    Grain,
    GrainError,
    InvalidIdentityError,
    MessageTooLargeError,
    Outcome,
    RequestTimeoutError,
    StorageConfigError,
    StorageUnavailableError,
    cancellable,
    idempotent,
    internal,
)
from dbgrains.asgi import cluster_lifespan, dashboard, event_stream, gateway, health_app, http_body, while_connected
from dbgrains.asgi.callers import caller_of
from dbgrains.telemetry.request_context import RequestContext, current_request
from tests.support.browser import browser_page, needs_chromium
from tests.support.waiting import until
from tests.unit.asgi.server import a_server
from tests.unit.asgi.tally import Tally, TallyClient

QUICK_SHUTDOWN = ClusterConfig(shutdown_timeout_s=0.5)
"""For tests that leave a slow turn running."""

LARGE = 8_000_000
"""Characters of an answer that doesn't fit into the buffers of a connection."""

JSON_TYPE = (b"content-type", b"application/json")


class Line(pydantic.BaseModel):
    sku: str
    count: int = pydantic.Field(default=1, ge=1)
    note: str = pydantic.Field(default="internal", exclude=True)


class Slip(pydantic.BaseModel):
    """Takes long to read: until `go` is set."""

    go: ClassVar = threading.Event()
    read: ClassVar[list[str]] = []
    text: str

    @pydantic.field_validator("text")
    @classmethod
    def read_slowly(cls, text: str) -> str:
        cls.read.append(text.strip())
        cls.go.wait(10)
        return text


@dataclass
class Order:
    lines: list[Line]
    due: date | None = None


class Shop(Grain):
    is_slow: ClassVar = asyncio.Event()

    def __init__(self) -> None:
        self.orders = 0

    async def order(self, order: Order, *, gift: bool = False) -> Order:
        return order

    async def name(self) -> str:
        return self.context.identity

    @idempotent
    async def count(self) -> int:
        self.orders += 1
        return self.orders

    async def refuse(self) -> None:
        raise GrainError("sold out", code="sold_out", details={"left": 0})

    async def letters(self, word: str) -> AsyncIterator[str]:
        for letter in word:
            yield letter
        raise GrainError("no more", code="over")

    async def file(self, slip: Slip) -> None:
        pass

    async def large(self) -> str:
        return "x" * LARGE

    async def slow(self) -> None:
        self.is_slow.set()
        await asyncio.sleep(3600)

    async def fail(self) -> None:
        raise ConnectionError("no route to postgresql://shop:k7Qw@db-7/orders")

    async def fail_later(self) -> AsyncIterator[int]:
        yield 1
        await self.fail()

    async def fail_elsewhere(self) -> None:
        await self.context.grain(Hidden, "ada@example.com").fail()

    async def explain(self) -> None:
        raise GrainError("half of \ud83d", details={"left": "\ud83d"})

    async def seats(self) -> dict[tuple[int, int], str]:
        self.orders += 1
        return {(1, 2): "ada"}

    async def ticks(self) -> AsyncIterator[int]:
        yield 1
        await asyncio.sleep(3600)

    @internal
    async def expire(self) -> str:
        """A reminder calls it."""
        return "expired"

    async def _secret(self) -> str:
        return "secret"


class Hidden(Grain):
    async def name(self) -> str:
        return "hidden"

    async def fail(self) -> None:
        raise TimeoutError


@asynccontextmanager
async def served(
    prefix: str = "", *, access: AccessPolicy | None = None, **options: Any
) -> AsyncIterator[httpx.AsyncClient]:
    """A client of a gateway that is standalone or mounted at `prefix`."""
    async with Cluster(
        "shop", kinds=[Shop, Hidden, Tally], config=ClusterConfig(access=access, shutdown_timeout_s=0.5)
    ) as cluster:
        app: Any = gateway(cluster, kinds=[Shop, TallyClient], **options)
        if prefix:
            outer = FastAPI()
            outer.mount(prefix, app)
            app = outer
        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url=f"http://test{prefix}") as client:
            yield client


async def test_method_takes_and_returns_json():
    async with served("/api/grains") as client:
        answer = await client.post(
            "/shop/ada/order", json={"order": {"lines": [{"sku": "tea", "count": 2}], "due": "2026-12-24"}}
        )
        counted = await client.post("/tally/t/add", json={"request": "3"})
        protobuf = await client.post("/tally/t/add", content=b'"3"', headers={"content-type": "application/json"})

    assert answer.json() == {"lines": [{"sku": "tea", "count": 2}], "due": "2026-12-24"}, "without excluded fields"
    assert answer.headers["content-type"] == "application/json"
    assert counted.status_code == 422
    assert (protobuf.status_code, protobuf.json()) == (200, "3"), "numbers of 64 bits are text in protobuf's JSON"


async def test_trace_propagates_despite_long_baggage():
    class Till(Grain):
        async def trace(self) -> str:
            return current_request().log_fields["trace_id"]

    async with Cluster("shop", kinds=[Till], extensions=[RequestContext()]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Till]))
        async with httpx.AsyncClient(transport=transport, base_url="http://test") as client:
            trace = "4bf92f3577b34da6a3ce929d0e0e4736"
            headers = {"traceparent": f"00-{trace}-00f067aa0ba902b7-01", "baggage": "x" * 8_192}
            assert (await client.post("/till/1/trace", json={}, headers=headers)).json() == trace


@pytest.mark.parametrize("prefix", ["", "/api/grains"])
async def test_path_accepts_any_identity(prefix: str):
    identities = ["ada", "a/b", "/a//b/", "100%", "%2F", "ä ö/名", "a?b#c", "a+b", "..", ".", "order", "shop/order"]
    async with served(prefix) as client:
        for identity in identities:
            answer = await client.post(f"/shop/{quote(identity, safe='').replace('.', '%2E')}/name")
            assert answer.json() == identity
        unencoded = await client.post("/shop/a/b/name")

    assert unencoded.json() == "a/b"


@pytest.mark.parametrize(
    ("method", "path", "content", "status", "text"),
    [
        ("POST", "/hidden/x/name", "", 404, "there is no kind 'hidden' here; there are shop, tally"),
        ("POST", "/shop/x/nothing", "", 404, "has no method 'nothing'; it has count, explain, fail"),
        ("POST", "/shop/x/_secret", "", 404, "has no method '_secret'"),
        ("POST", "/shop/x/expire", "", 404, "has no method 'expire'"),
        ("POST", "/shop/x/on_started", "", 404, "has no method 'on_started'"),
        ("POST", "/shop/x", "", 404, "POST /KIND/ID/METHOD"),
        ("POST", "/shop//name", "", 400, "identity: got ''"),
        ("POST", "/shop/%00/name", "", 400, "control character"),
        ("POST", "/shop/%FF/name", "", 400, "not percent-encoded UTF-8"),
        ("GET", "/shop/x/name", "", 405, "call it by POST"),
        ("POST", "/shop/x/order", "{", 400, "invalid JSON"),
        ("POST", "/shop/x/order", "[1]", 422, "got `array`; pass the arguments as {"),
        ("POST", "/shop/x/name", '{"a": 1}', 422, "argument `a`: there is no such parameter or field"),
        ("POST", "/shop/x/refuse", "{}", 422, "sold out"),
    ],
)
async def test_invalid_call_gets_standard_status(method: str, path: str, content: str, status: int, text: str):
    async with served() as client:
        headers = {"content-type": "application/json"} if content else {}
        answer = await client.request(method, path, content=content, headers=headers)

    assert (answer.status_code, text in answer.json()["error"]) == (status, True), answer.text


@pytest.mark.parametrize(
    ("arguments", "path"),
    [
        ({}, "order"),
        ({"order": {}}, "order.lines"),
        ({"order": {"lines": [{"sku": "a"}, {"sku": "b", "count": 0}]}}, "order.lines[1].count"),
        ({"order": {"lines": []}, "gift": "yes"}, "gift"),
        ({"order": {"lines": [], "due": "soon"}}, "order.due"),
    ],
)
async def test_error_locates_invalid_value(arguments: dict[str, Any], path: str):
    async with served() as client:
        answer = await client.post("/shop/x/order", json=arguments)

    assert (answer.status_code, answer.json()["path"]) == (422, path), answer.text
    assert answer.json()["outcome"] == "NOT_STARTED"


async def test_method_error_keeps_code_and_details():
    async with served() as client:
        answer = await client.post("/shop/x/refuse")

    assert answer.json() == {"error": "sold out", "outcome": "RAN", "code": "sold_out", "details": {"left": 0}}


async def test_internal_error_messages_are_hidden():
    async with served() as client:
        failed = await client.post("/shop/x/fail")
        later = await client.post("/shop/x/fail_later")
        own = await client.post("/shop/x/explain")
        elsewhere = await client.post("/shop/x/fail_elsewhere")

    assert failed.json() == {"error": "the call failed", "outcome": "RAN", "code": "failed", "details": {}}
    assert elsewhere.json()["error"] == "the call failed"
    assert "data: 1" in later.text and "event: error" in later.text
    assert "k7Qw" not in later.text
    assert own.json() == {"error": "half of ?", "outcome": "RAN", "code": "failed", "details": {"left": "?"}}


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (StorageUnavailableError("redis://10.0.0.7 is away"), "the service is temporarily unavailable"),
        (GrainError("cart/a.pay failed: KeyError: 'k7Qw'", type_name="KeyError", text="'k7Qw'"), "the call failed"),
        (
            AccessDeniedError("'web' may not call kind 'price', only: 'cart'"),
            "you do not have permission to make this call",
        ),
        (RequestTimeoutError("no answer from 10.0.0.7:4000"), "the call timed out"),
        (MessageTooLargeError("Add has 9 bytes"), "the arguments are too large"),
        (MessageTooLargeError("Added has 9 bytes", outcome=Outcome.RAN), "the call failed"),
        (StorageConfigError("redis://10.0.0.7 evicts keys"), "the call failed"),
        (InvalidIdentityError("identity: got ''"), "identity: got ''"),
        (GrainError("sold out"), "sold out"),
    ],
)
def test_only_caller_facing_messages_are_shown(error: DbgrainsError, text: str):
    assert http_body(error)["error"].startswith(text)


@pytest.mark.gate
async def test_hidden_error_is_logged():
    async with served(timeout=0.05) as client:
        with capture_logs() as lines:
            answer = await client.post("/shop/busy/slow")

    assert (answer.status_code, answer.json()["error"]) == (504, "the call timed out")
    assert any("shop/busy.slow" in line.get("reason", "") for line in lines)


async def test_unserializable_result_is_reported_as_ran():
    async with served() as client:
        answer = await client.post("/shop/x/seats")
        count = await client.post("/shop/x/count")

    assert (answer.status_code, answer.json()["outcome"]) == (500, "RAN")
    assert count.json() == 2


@pytest.mark.slow
@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"sec-fetch-site": "same-origin", "origin": "http://elsewhere.example"}, 200),
        ({"sec-fetch-site": "none"}, 200),
        ({"origin": "http://test"}, 200),
        ({"origin": "https://shop.example", "x-forwarded-host": "shop.example"}, 200),
        ({"sec-fetch-site": "cross-site"}, 415),
        ({"sec-fetch-site": "same-site"}, 415),
        ({"origin": "http://elsewhere.example"}, 415),
        ({"origin": "null"}, 415),
        ({"sec-fetch-site": "cross-site", "content-type": "application/json"}, 200),  # needs a CORS preflight
    ],
)
async def test_cross_origin_call_needs_preflight(headers: dict[str, str], status: int):
    async with served() as client:
        answer = await client.post("/shop/x/count", headers=headers)

    assert answer.status_code == status, answer.text


async def test_idempotency_key_is_scoped_to_caller():
    def key(user: str, key: str) -> dict[str, str]:
        return {"idempotency-key": key, "x-user": user}

    async with served(caller=lambda request: request.headers["x-user"] or ()) as client:
        answers = [
            (await client.post("/shop/x/count", headers=headers)).json()
            for headers in (key("ada", "1"), key("bob", "1"), key("ada", "1"), key("", "1"), key("ada", "k" * 256))
        ]

    assert answers == [1, 2, 1, 3, 4]


async def test_rejection_by_caller_function_reaches_client():
    def caller(_):
        raise HTTPException(401, "log in first", {"WWW-Authenticate": "Bearer"})

    async with served(caller=caller) as client:
        answer = await client.post("/shop/x/count")

    assert (answer.status_code, answer.headers["www-authenticate"]) == (401, "Bearer")
    assert answer.json() == {"error": "log in first", "outcome": "NOT_STARTED"}


@pytest.mark.slow
async def test_disconnect_ends_call():
    Shop.is_slow = asyncio.Event()
    async with (
        Cluster("shop", kinds=[Shop], config=QUICK_SHUTDOWN) as cluster,
        a_server(gateway(cluster, kinds=[Shop], calls_max=1)) as url,
        httpx.AsyncClient(base_url=url) as client,
    ):
        with pytest.raises(httpx.ReadTimeout):
            await client.post("/shop/slow/slow", timeout=0.2)

        await until(lambda: Shop.is_slow.is_set())
        while (answer := await client.post("/shop/x/name")).status_code == 503:
            await asyncio.sleep(0.01)
        assert answer.json() == "x"


@pytest.mark.gate
async def test_endpoint_cancels_call_on_disconnect():
    asked, gone = asyncio.Event(), asyncio.Event()
    app = FastAPI()

    async def ask() -> int:
        asked.set()
        try:
            await asyncio.Event().wait()
        finally:
            gone.set()
        return 1

    @app.post("/{user}")
    async def endpoint(request: Request, user: str, text: str = Body()) -> int:
        return len(text) if user == "quick" else await while_connected(request, ask())

    async with a_server(app) as url, httpx.AsyncClient(base_url=url) as client:
        with pytest.raises(httpx.ReadTimeout):
            await client.post("/ada", json="why?", timeout=0.2)
        await until(gone.is_set)

        assert asked.is_set()
        assert (await client.post("/quick", json="why?")).json() == 4


async def call_directly(app: Any, path: str, messages: asyncio.Queue[dict[str, Any]]) -> int:
    """POST to an application without a server, and return the status. The client sends `messages`."""
    sent: asyncio.Queue[Any] = asyncio.Queue()
    scope = {"type": "http", "method": "POST", "path": path, "headers": [JSON_TYPE], "query_string": b""}
    await app(scope, messages.get, sent.put)
    return sent.get_nowait()["status"]


async def test_disconnect_cancels_method_and_frees_slot():
    started, cancelled = asyncio.Event(), asyncio.Event()

    class Waiter(Grain):
        @cancellable
        async def wait(self) -> None:
            started.set()
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.set()

        async def ping(self) -> None: ...

    async with Cluster("shop", kinds=[Waiter]) as cluster:
        app = gateway(cluster, kinds=[Waiter], calls_max=1, timeout=600)
        messages: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        messages.put_nowait({"type": "http.request"})
        request = asyncio.create_task(call_directly(app, "/waiter/a/wait", messages))
        await until(started.is_set)

        messages.put_nowait({"type": "http.disconnect"})

        assert await request == 499
        await until(cancelled.is_set)
        messages.put_nowait({"type": "http.request"})
        assert await call_directly(app, "/waiter/a/ping", messages) == 200


@pytest.mark.parametrize("limit", ["calls_max", "calls_per_caller_max"])
async def test_burst_of_calls_that_never_suspend_stays_within_limits(limit: str):
    started, released = asyncio.Event(), asyncio.Event()

    class Door(Grain):
        async def wait(self) -> None:
            started.set()
            await released.wait()

        async def knock(self) -> None: ...

    def post(path: str) -> asyncio.Task[int]:
        messages: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
        messages.put_nowait({"type": "http.request"})
        return asyncio.create_task(call_directly(app, path, messages))

    async with Cluster("shop", kinds=[Door]) as cluster:
        limits: dict[str, Any] = {limit: 10}
        app = gateway(cluster, kinds=[Door], **limits)
        assert await post("/door/b/knock") == 200
        waiting = post("/door/a/wait")
        await until(started.is_set)

        statuses = await asyncio.gather(*(post("/door/b/knock") for _ in range(30)))

        released.set()
        assert {*statuses, await waiting} == {200}


async def test_first_of_repeated_headers_applies():
    async with served() as client:
        first = await client.post("/shop/x/count", headers={"idempotency-key": "a"})
        second = await client.post("/shop/x/count", headers=[("idempotency-key", "a"), ("idempotency-key", "b")])

    assert first.json() == second.json() == 1


async def test_incomplete_body_times_out(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr("dbgrains.asgi.gateway_app.BODY_S", 0.01)
    messages: asyncio.Queue[dict[str, Any]] = asyncio.Queue()
    messages.put_nowait({"type": "http.request", "body": b"{", "more_body": True})

    async with Cluster("shop", kinds=[Shop]) as cluster:
        assert await call_directly(gateway(cluster, kinds=[Shop]), "/shop/a/name", messages) == 408


async def test_timeout_or_cancellation_is_not_disconnect():
    is_watching = asyncio.Event()

    async def receive() -> Any:
        is_watching.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_watching.clear()

    request = Request({"type": "http"}, receive)
    with pytest.raises(TimeoutError):
        await while_connected(request, asyncio.wait_for(asyncio.Event().wait(), 0))

    waiting = asyncio.create_task(while_connected(request, asyncio.Event().wait()))
    await until(is_watching.is_set)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await until(lambda: not is_watching.is_set())


async def test_receive_error_counts_as_disconnect():
    async def receive():
        raise ConnectionResetError

    with pytest.raises(Exception, match="499"):
        await while_connected(Request({"type": "http"}, receive), asyncio.Event().wait())


@pytest.mark.gate
async def test_disconnect_raises_nothing_in_middleware(caplog: pytest.LogCaptureFixture):
    Shop.is_slow = asyncio.Event()
    statuses: list[int] = []
    async with Cluster("shop", kinds=[Shop], config=QUICK_SHUTDOWN) as cluster:
        app = FastAPI()

        @app.middleware("http")
        async def login(request: Request, call_next: Any) -> Any:
            answer = await call_next(request)
            statuses.append(answer.status_code)
            return answer

        app.mount("/grains", gateway(cluster, kinds=[Shop]))
        async with a_server(app) as url:
            port = int(url.rpartition(":")[2])
            for arguments in (b"{}", b"{"):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.write(
                    b"POST /grains/shop/slow/slow HTTP/1.1\r\nHost: shop\r\nContent-Type: application/json\r\n"
                    b"Content-Length: 2\r\n\r\n" + arguments
                )
                await writer.drain()
                await until(lambda: Shop.is_slow.is_set())
                writer.close()

            await until(lambda: len(statuses) == 2)

    assert statuses == [499, 499]
    assert not [line for line in caplog.records if line.levelname == "ERROR"]


@pytest.mark.gate
async def test_unread_responses_use_only_callers_slots():
    async with (
        Cluster("shop", kinds=[Shop]) as cluster,
        a_server(gateway(cluster, kinds=[Shop], calls_max=3, calls_per_caller_max=2)) as url,
        httpx.AsyncClient(base_url=url) as client,
    ):
        writers = []
        for _ in range(2):
            reader, writer = await asyncio.open_connection("127.0.0.1", int(url.rpartition(":")[2]), limit=1024)
            writer.write(b"POST /shop/x/large HTTP/1.1\r\nHost: shop\r\nContent-Length: 0\r\n\r\n")
            assert await reader.readline() == b"HTTP/1.1 200 OK\r\n"
            writers.append(writer)

        refused = await client.post("/shop/x/large")
        for writer in writers:
            writer.close()
        while (answer := await client.post("/shop/x/large")).status_code == 429:
            await asyncio.sleep(0.01)

    assert refused.status_code == 429
    assert len(answer.json()) == LARGE


async def test_large_arguments_queue_per_caller():
    Slip.read.clear()
    Slip.go.clear()
    async with served(caller=lambda request: request.headers["x-user"]) as client:
        calls = [
            asyncio.create_task(
                client.post("/shop/x/file", json={"slip": {"text": text.ljust(40_000)}}, headers={"x-user": text[:3]})
            )
            for text in ("ada1", "ada2", "ada3", "bob")
        ]
        await until(lambda: Slip.read)
        for _ in range(100):  # let the other requests run until they block
            await asyncio.sleep(0)
        Slip.go.set()
        answers = await asyncio.gather(*calls)

    assert {answer.status_code for answer in answers} == {200}
    first_reads = dict.fromkeys(Slip.read)  # the round-trip check and the grain decode the values again
    assert [text[:3] for text in first_reads][:2] == ["ada", "bob"]


@pytest.mark.gate
async def test_one_caller_cannot_take_all_slots():
    Shop.is_slow = asyncio.Event()
    async with served(calls_max=2, calls_per_caller_max=1, caller=lambda request: request.headers["x-user"]) as client:
        ada, bob = {"x-user": "ada"}, {"x-user": "bob"}
        busy = asyncio.create_task(client.post("/shop/slow/slow", headers=ada))
        await Shop.is_slow.wait()
        refused = await client.post("/shop/x/name", headers=ada)
        answer = await client.post("/shop/x/name", headers=bob)
        busy.cancel()

    assert (refused.status_code, refused.headers["retry-after"]) == (429, "1")
    assert answer.status_code == 200


def test_caller_name_never_collides_with_address():
    request = Request({"type": "http", "client": ("192.0.2.1", 1)})

    assert caller_of(request, ("192.0.2.1",)) != caller_of(request, ())


@pytest.mark.parametrize(
    ("one", "other", "are_one"),
    [
        ("2001:db8:1:2::7", "2001:db8:1:2:ffff::1", True),
        ("2001:db8:1:2::7", "2001:db8:1:3::7", False),
        ("::ffff:192.0.2.1", "::ffff:192.0.2.2", False),
        ("192.0.2.1", "192.0.2.2", False),
    ],
)
def test_anonymous_callers_are_keyed_by_network(one: str, other: str, are_one: bool):
    first, second = (caller_of(Request({"type": "http", "client": (host, 1)}), ()) for host in (one, other))

    assert (first == second) is are_one


@pytest.mark.gate
async def test_shutdown_ends_stream_with_event():
    async with (
        Cluster("shop", kinds=[Shop]) as cluster,
        a_server(gateway(cluster, kinds=[Shop])) as url,
        httpx.AsyncClient() as client,
        client.stream("POST", f"{url}/shop/x/ticks") as answer,
    ):
        parts = answer.aiter_text()
        assert await anext(parts) == "data: 1\n\n"
        cluster.closing.reach()
        rest = "".join([part async for part in parts])

    assert rest.startswith("event: error\n")
    assert json.loads(rest.partition("data: ")[2])["code"] == "server_ends"


async def test_stalled_client_loses_stream(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(event_stream, "UNREAD_S", 0.05)
    async with Cluster("shop", kinds=[Shop]) as cluster:
        app = gateway(cluster, kinds=[Shop])
        scope = {"type": "http", "method": "POST", "path": "/shop/x/letters", "headers": [JSON_TYPE]}
        messages = [{"type": "http.request", "body": b'{"word": "ab"}'}]

        async def receive() -> Any:
            return messages.pop() if messages else await asyncio.Future()

        async def send(message: Any) -> None:
            if message["type"] == "http.response.body":
                await asyncio.Future()  # the send buffer is full

        async with asyncio.timeout(5):
            await app(scope, receive, send)


async def test_slow_client_is_notified_of_truncation(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(event_stream, "UNREAD_S", 0.05)
    scope = {"type": "http", "method": "POST", "path": "/shop/x/letters", "headers": [JSON_TYPE]}
    messages, parts = [{"type": "http.request", "body": b'{"word": "ab"}'}], []

    async def receive() -> Any:
        return messages.pop() if messages else await asyncio.Future()

    async def send(message: Any) -> None:
        if message["type"] == "http.response.body":
            parts.append(message["body"])
            if len(parts) == 1:
                await asyncio.Future()  # the send buffer is full

    async with Cluster("shop", kinds=[Shop]) as cluster, asyncio.timeout(5):
        await gateway(cluster, kinds=[Shop])(scope, receive, send)

    assert parts[-1].startswith(b"event: error\n")
    assert json.loads(parts[-1].partition(b"data: ")[2])["code"] == "not_read"


async def test_websocket_is_rejected_quietly():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        for app in (gateway(cluster, kinds=[Shop]), health_app(cluster), dashboard(cluster, login=lambda scope: "ops")):
            sent: list[Any] = []

            async def send(message: Any, sent: list[Any] = sent) -> None:
                sent.append(message)

            await app({"type": "websocket", "path": "/", "headers": []}, asyncio.Future, send)  # type: ignore[arg-type]
            assert [message["type"] for message in sent] == ["websocket.close"]


async def test_idempotency_key_deduplicates_retry():
    async with served() as client:
        answers = [await client.post("/shop/x/count", headers={"idempotency-key": key}) for key in ("a", "a", "b")]
        refused = await client.post("/shop/x/count", headers={"idempotency-key": "k" * 5000})

    assert [answer.json() for answer in answers] == [1, 1, 2]
    assert refused.status_code == 400


async def test_anonymous_client_can_use_longest_key():
    async with served() as client:
        answers = [await client.post("/shop/x/count", headers={"idempotency-key": "k" * 256}) for _ in range(2)]

    assert [answer.json() for answer in answers] == [1, 1]


@pytest.mark.parametrize("name", [(), "ada"])
async def test_idempotency_key_is_scoped_to_method(name):
    async with served(caller=lambda request: name) as client:
        headers = {"idempotency-key": "7"}
        answers = [await client.post(f"/shop/x/{method}", headers=headers) for method in ("count", "name", "count")]

    assert [answer.json() for answer in answers] == [1, "x", 1]


async def test_missing_content_type_is_rejected():
    async with served() as client:
        answer = await client.post("/shop/x/letters", content=b'{"word": "a"}')

    assert "content-type" not in answer.request.headers
    assert (answer.status_code, answer.json()["outcome"]) == (415, "NOT_STARTED")


@pytest.mark.gate
async def test_body_limit_covers_all_chunks():
    async def parts() -> AsyncIterator[bytes]:
        yield b'{"word": "'
        for _ in range(50):
            yield b"x" * 90
        yield b'"}'

    async with (
        Cluster("shop", kinds=[Shop]) as cluster,
        a_server(gateway(cluster, kinds=[Shop], body_bytes_max=1000)) as url,
        httpx.AsyncClient() as client,
    ):
        answer = await client.post(
            f"{url}/shop/x/letters", content=parts(), headers={"content-type": "application/json"}
        )

    assert (answer.status_code, answer.json()["outcome"]) == (413, "NOT_STARTED")


async def test_stream_sends_events_then_error():
    async with served() as client:
        answer = await client.post("/shop/x/letters", json={"word": "hé"})
        refused = await client.post("/shop/x/letters", json={"word": 1})

    assert answer.headers["content-type"].startswith("text/event-stream")
    *items, error = answer.text.strip().split("\n\n")
    assert items == ['data: "h"', 'data: "é"']
    assert error.startswith("event: error\ndata: ")
    assert json.loads(error.partition("data: ")[2])["code"] == "over"
    assert refused.status_code == 422


@pytest.mark.gate
async def test_calls_over_limit_are_rejected_early():
    Shop.is_slow = asyncio.Event()
    async with served(body_bytes_max=100, calls_max=1) as client:
        large = await client.post("/shop/x/order", json={"order": "x" * 100})
        form = await client.post("/shop/x/order", data={"order": "x"})
        busy = asyncio.create_task(client.post("/shop/slow/slow"))
        await Shop.is_slow.wait()
        full = await client.post("/shop/x/name")
        busy.cancel()
    async with served(calls_per_s_max=0.001) as client:
        often = [await client.post("/shop/x/name") for _ in range(2)]

    assert (large.status_code, form.status_code, full.status_code) == (413, 415, 503)
    assert [answer.status_code for answer in often] == [200, 429]
    assert full.headers["retry-after"] == "1"
    assert often[1].headers["retry-after"] in ("1000", "1001")  # seconds between calls, minus what has passed


async def test_permissions_follow_caller_name():
    policy = AccessPolicy(callers={"ada": ["shop"]})
    async with served(access=policy, caller=lambda request: request.headers.get("x-user")) as client:
        statuses = [
            (await client.post(path, headers=headers)).status_code
            for path, headers in (
                ("/shop/x/name", {"x-user": "ada"}),
                ("/shop/x/name", {"x-user": "bob"}),
                ("/shop/x/name", {}),
                ("/shop/x/name", {"x-user": ""}),
                ("/tally/x/add", {"x-user": "ada"}),
            )
        ]

    assert statuses == [200, 403, 401, 401, 403]


async def test_openapi_has_all_method_types():
    async with served("/api") as client:
        found = (await client.get("/openapi.json")).json()
        page = await client.get("/")

    offered = {f"/shop/{{identity}}/{name}" for name in Shop.contract().methods if name != "expire"}
    assert set(found["paths"]) == offered | {"/tally/{identity}/add"}
    assert found["servers"] == [{"url": "/api"}]
    operation = found["paths"]["/shop/{identity}/order"]["post"]
    arguments = operation["requestBody"]["content"]["application/json"]["schema"]
    assert arguments["required"] == ["order"]
    assert arguments["properties"]["order"] == {"$ref": "#/components/schemas/Order"}
    assert found["components"]["schemas"]["Line"]["properties"]["count"]["minimum"] == 1
    referred = {part.partition('"')[0] for part in json.dumps(found).split('"#/components/schemas/')[1:]}
    assert referred <= found["components"]["schemas"].keys()
    assert "gateway.js" in page.text
    assert {"etag", "last-modified"} <= page.headers.keys()


def test_openapi_has_key_header_except_for_streams():
    for path, item in gateway(kinds=[Shop]).openapi["paths"].items():
        headers = {one["name"]: one["required"] for one in item["post"]["parameters"] if one["in"] == "header"}
        is_stream = "text/event-stream" in item["post"]["responses"]["200"]["content"]

        assert headers == ({} if is_stream else {"Idempotency-Key": False}), path


@pytest.mark.slow
@needs_chromium
@pytest.mark.thorough
@pytest.mark.timeout(120)
async def test_page_calls_method_and_is_self_contained():
    async with (
        Cluster("shop", kinds=[Shop]) as cluster,
        a_server(gateway(cluster, kinds=[Shop])) as url,
        browser_page() as page,
    ):
        await page.goto(f"{url}/")
        method = page.get_by_role("group").filter(has=page.get_by_text("POST /shop/{identity}/name", exact=True))

        await method.locator("summary").click()
        await method.get_by_label("Identity of the grain").fill("<b>7</b>/8")
        await method.get_by_role("button", name="Call").click()

        await expect(method).to_contain_text('"<b>7</b>/8"')


@needs_chromium
@pytest.mark.thorough
@pytest.mark.timeout(120)
async def test_page_lists_methods_after_login():
    config = ClusterConfig(access=AccessPolicy(callers={"ada": ["shop"]}))
    async with (
        Cluster("shop", kinds=[Shop], config=config) as cluster,
        a_server(gateway(cluster, kinds=[Shop], caller=lambda request: request.headers.get("authorization"))) as url,
        browser_page(requests_may_fail=True) as page,
    ):
        await page.goto(f"{url}/")
        await expect(page.get_by_text("log in first")).to_be_visible()

        await page.get_by_text("Log in", exact=True).click()
        await page.get_by_label("Authorization").fill("ada")
        await page.keyboard.press("Enter")

        await expect(page.get_by_text("POST /shop/{identity}/name", exact=True)).to_be_visible()


async def test_application_cluster_is_used():
    app = FastAPI(lifespan=cluster_lifespan(lambda: Cluster("shop", kinds=[Shop])))
    app.mount("/grains", gateway(kinds=[Shop]))
    async with app.router.lifespan_context(app) as state:

        async def with_state(scope: Any, receive: Any, send: Any) -> None:
            await app({**scope, "state": dict(state or {})}, receive, send)

        async with httpx.AsyncClient(transport=httpx.ASGITransport(with_state), base_url="http://test") as client:
            assert (await client.post("/grains/shop/ada/name")).json() == "ada"


def test_gateway_without_kinds_is_rejected():
    for kinds in ([], Shop, [str], ["shop"]):
        with pytest.raises(ConfigError):
            gateway(kinds=kinds)  # type: ignore[arg-type]


@dataclass
class Booking:
    seat: int
    id: uuid.UUID = field(default_factory=uuid.uuid4)


async def test_deduplication_ignores_generated_defaults():
    class Hall(Grain):
        async def book(self, booking: Booking) -> uuid.UUID:
            return booking.id

    async with Cluster("shop", kinds=[Hall]) as cluster:
        transport = httpx.ASGITransport(gateway(cluster, kinds=[Hall]))
        async with httpx.AsyncClient(transport=transport, base_url="http://shop") as client:
            first, again, other = [
                await client.post("/hall/x/book", json={"booking": {"seat": seat}}, headers={"idempotency-key": "k"})
                for seat in (1, 1, 2)
            ]

    assert (again.status_code, again.json(), other.status_code) == (200, first.json(), 422)
