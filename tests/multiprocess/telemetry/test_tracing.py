"""One trace of a web request through several processes, sent by OTLP.

The spans arrive at a receiver in this process. `make collector` builds a real OpenTelemetry Collector, and runs the
test with the collector in between.
"""

import asyncio
import json
import os
import subprocess
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.proto.trace.v1.trace_pb2 import Span

from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.support.waiting import until

COLLECTOR = os.environ.get("DBGRAINS_COLLECTOR")
"""Program of a real collector; None to do without one."""

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(150)]

EXPECTED = {
    ("", "POST /orders"),
    ("POST /orders", "order/place"),
    ("order/place", "order/place"),
    ("order/place", "order/on_started"),
    ("order/on_started", "load state"),
    ("order/place", "stock/take"),
    ("stock/take", "stock/take"),
    ("order/place", "till/charge"),
    ("till/charge", "till/charge"),
    ("order/place", "save state"),
    ("order/place", "publish"),
    ("publish", "statistics/str"),
}
"""Spans of one order, each below the name of its parent. A call has two: of the caller, and of the grain."""


class Exported(NamedTuple):
    """A span, and the process that it comes from."""

    process: str
    span: Span


@contextmanager
def receiver() -> Iterator[tuple[str, list[Exported]]]:
    """A server for OTLP over HTTP, with the spans that it gets."""
    found: list[Exported] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["Content-Length"])))
            for part in request.resource_spans:
                ids = {one.key: one.value.string_value for one in part.resource.attributes}
                found.extend(Exported(ids["process"], span) for scope in part.scope_spans for span in scope.spans)
            self.send_response(200)
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None: ...

    server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}", found
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@contextmanager
def collector(program: str, target: str, folder: Path) -> Iterator[str]:
    """A real collector that forwards its input to `target`."""
    address = f"127.0.0.1:{free_port()}"
    config = {
        "receivers": {"otlp": {"protocols": {"http": {"endpoint": address}}}},
        "exporters": {"otlp_http": {"endpoint": target, "compression": "none"}},
        "service": {
            "telemetry": {"metrics": {"level": "none"}},
            "pipelines": {"traces": {"receivers": ["otlp"], "exporters": ["otlp_http"]}},
        },
    }
    (folder / "collector.yaml").write_text(json.dumps(config))
    with (folder / "collector.log").open("wb") as log:
        process = subprocess.Popen([program, "--config", f"file:{folder}/collector.yaml"], stdout=log, stderr=log)
    try:
        _wait_for(process, address, folder / "collector.log")
        yield f"http://{address}"
    finally:
        process.terminate()
        process.wait(20)


def _wait_for(process: subprocess.Popen[bytes], address: str, log: Path) -> None:
    until_s = time.monotonic() + 60
    while True:
        assert process.poll() is None, f"the collector has ended: {log.read_text()}"
        with suppress(httpx.TransportError):
            httpx.get(f"http://{address}/")
            return
        assert time.monotonic() < until_s, f"the collector does not listen: {log.read_text()}"
        time.sleep(0.05)


async def test_one_trace_spans_whole_web_request(tmp_path: Path):
    async with AsyncExitStack() as stack:
        url, exported = stack.enter_context(receiver())
        if COLLECTOR:
            url = stack.enter_context(collector(COLLECTOR, url, tmp_path))
        redis = await stack.enter_async_context(EmbeddedRedis())
        name = f"traced-{uuid.uuid4().hex[:8]}"

        async def start(process: str, *options: str) -> MemberProcess:
            environment = {"OTEL_EXPORTER_OTLP_ENDPOINT": url, "OTEL_RESOURCE_ATTRIBUTES": f"process={process}"}
            made = await MemberProcess.start(
                "tests.multiprocess.telemetry.traced_shop", "--redis", redis.url, "--cluster", name, *options,
                environment=environment, ready_timeout_s=60.0,
            )  # fmt: skip
            await stack.enter_async_context(made)
            return made

        _, _, web = await asyncio.gather(start("a"), start("b"), start("web", "--web"))
        shop = web.announcement["url"]
        async with httpx.AsyncClient(base_url=shop, timeout=60.0) as browser:
            for number in range(20):
                trace_id = uuid.uuid4().hex
                answer = await browser.post(
                    f"/orders/{number}", headers={"traceparent": f"00-{trace_id}-00f067aa0ba902b7-01"}
                )
                assert answer.status_code == 200, answer.text
                with suppress(AssertionError):  # the comparison below shows what is missing
                    await until(lambda: tree(exported, trace_id) >= EXPECTED, timeout=30.0)  # noqa: B023
                assert tree(exported, trace_id) >= EXPECTED
                processes = {one.process for one in exported if one.span.trace_id.hex() == trace_id}
                if len(processes) == 3:
                    break

    assert processes == {"web", "a", "b"}


def tree(exported: list[Exported], trace_id: str) -> set[tuple[str, str]]:
    """The spans of a trace that have arrived, by name, each below the name of its parent."""
    spans = [one.span for one in exported if one.span.trace_id.hex() == trace_id]
    names = {span.span_id: span.name for span in spans}
    return {(names.get(span.parent_span_id, ""), span.name) for span in spans}
