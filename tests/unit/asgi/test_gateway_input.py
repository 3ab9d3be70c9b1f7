"""The gateway responds to malformed requests with a short error that names the problem."""

import asyncio
import json
import random
from dataclasses import dataclass
from typing import Any

from dbgrains import Cluster, Grain, internal
from dbgrains.asgi import gateway
from dbgrains.asgi.gateway_app import CLIENT_GONE

REQUESTS = 1_500

RESPONSE_BYTES_MAX = 2_000


@dataclass
class Line:
    sku: str
    count: int = 1


class Cart(Grain):
    calls = 0

    async def add(self, line: Line, note: str = "") -> int:
        Cart.calls += 1
        return line.count

    async def clear(self) -> None:
        Cart.calls += 1

    @internal
    async def expire(self) -> None:
        raise AssertionError("a web client has called it")


PATHS = [
    "/cart/ada/add", "/cart/ada/add", "/cart/ada/add", "/cart/a%2Fb/clear", "/cart/ada/clear", "/cart/ada/expire",
    "/cart/ada/on_started", "/cart/ada/__init__", "/cart//add", "/cart/%FF/add", "/cart/%00/add", "/cart/%/add",
    "/cart/%ED%A0%80/add", "/Cart/ada/add", "//cart/ada/add", "/cart/ada/add/", "/cart/../ada/add", "/", "", "*",
    "/openapi.json", "/openapi.json/..", "/gateway.js", "/%2e%2e/%2e%2e/etc/passwd", f"/cart/{'a' * 3000}/add",
]  # fmt: skip

BODIES = [
    b'{"line": {"sku": "tea"}}', b'{"line": {"sku": "tea", "count": 2}, "note": "\xc3\xa9"}', b"", b"{}", b"null",
    b'{"line": {"sku": "tea", "count": 99999999999999999999999}}', b'{"line": {"sku": "\\ud83d"}}', b'{"line"',
    b"[" * 5000,
    b'{"line": {"sku": "tea"}, "line": 1}', b'{"line": {"sku": "tea"}, "extra": 1}', b"\xff\xfe{\x00}\x00",
    b"\x00" * 10,
    b"line=tea&count=2", b'{"line": {"sku": "tea", "count": 1e400}}', b'{"line": {"sku": "tea", "count": NaN}}',
    b"\xef\xbb\xbf{}", b" \n{}\n", b'{"line": {"sku": "' + b"x" * 3000 + b'"}}',
]  # fmt: skip

HEADERS = [
    ("content-type", ["application/json", "application/json; charset=utf-8", "Application/JSON", "text/plain", ""]),
    ("idempotency-key", ["1", "", "a" * 300, "\x01", "\xe9"]),
    ("sec-fetch-site", ["same-origin", "same-site", "cross-site", "none", "\xff"]),
    ("origin", ["null", "http://shop", "http://[::1", "\xff", "https://elsewhere.example"]),
    ("host", ["shop", "shop:443", "", "\xff"]),
    ("content-length", ["0", "5", "-1", "x"]),
    ("x-forwarded-host", ["shop", "a, b", ""]),
]  # fmt: skip


def a_request(draw: random.Random) -> tuple[dict[str, Any], list[dict[str, Any]]]:
    """The scope of a request, and the messages in which its body comes."""
    path, body = draw.choice(PATHS), draw.choice(BODIES)
    if draw.random() < 0.2 and body:  # corrupted in transit
        place = draw.randrange(len(body))
        body = body[:place] + bytes([draw.randrange(256)]) + body[place + 1 :]
    headers = [(b"content-type", b"application/json")] if draw.random() < 0.7 else []
    for name, values in draw.sample(HEADERS, draw.randrange(4)):
        headers.append((name.encode(), draw.choice(values).encode("latin-1")))
    scope = {
        "type": "http", "method": draw.choice(["POST"] * 8 + ["GET", "HEAD", "OPTIONS", "PUT", "BREW"]),
        "path": path.replace("%2F", "/"), "raw_path": path.encode(), "root_path": draw.choice(["", "", "/api"]),
        "query_string": draw.choice([b"", b"\xff"]), "headers": headers, "http_version": "1.1", "scheme": "http",
        "client": draw.choice([("192.0.2.1", 5), ("::1", 5), None]), "server": ("shop", 80),
    }  # fmt: skip
    cuts = sorted(draw.randrange(len(body) + 1) for _ in range(draw.randrange(3)))
    parts = [body[start:end] for start, end in zip([0, *cuts], [*cuts, len(body)], strict=True)]
    messages = [{"type": "http.request", "body": part, "more_body": True} for part in parts]
    messages[-1]["more_body"] = False
    if draw.random() < 0.1:  # the client disconnects before the body is complete
        messages = [*messages[:-1], {"type": "http.disconnect"}]
    return scope, messages


async def test_any_bad_input_gets_concise_error(seed: int):
    draw = random.Random(seed)
    Cart.calls = 0
    succeeded = 0
    async with Cluster("shop", kinds=[Cart]) as cluster:
        app = gateway(cluster, kinds=[Cart], body_bytes_max=2_000, timeout=5.0)
        for _ in range(REQUESTS):
            scope, messages = a_request(draw)
            hangs_up = messages[-1]["type"] == "http.disconnect"
            sent: list[dict[str, Any]] = []

            async def receive(left: list[dict[str, Any]] = messages) -> dict[str, Any]:
                return left.pop(0) if left else await asyncio.Future()

            async def send(message: Any, sent: list[dict[str, Any]] = sent) -> None:
                sent.append(message)

            async with asyncio.timeout(5):
                await app(scope, receive, send)

            status, body = sent[0]["status"], b"".join(message.get("body", b"") for message in sent[1:])
            if status == CLIENT_GONE:
                assert hangs_up, scope
                continue
            if status == 200:
                succeeded += scope["method"] == "POST"
                continue
            if status == 307:
                assert (scope["path"], dict(sent[0]["headers"])[b"location"]) == ("", b"/api/"), scope
                continue
            told = json.loads(body)
            assert 400 <= status < 500, (scope, told)
            assert told["error"] and told["outcome"] in ("NOT_STARTED", "REJECTED"), (scope, told)
            assert len(body) < RESPONSE_BYTES_MAX, scope

    assert succeeded > 0
    assert Cart.calls <= succeeded, "what was refused has not run"
