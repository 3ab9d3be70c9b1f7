"""A shop that sends its traces by OTLP.

python -m tests.multiprocess.telemetry.traced_shop --redis URL --cluster NAME [--web]

Its processes are members, or with `--web` a web server that is a client of them. `opentelemetry-instrument` does what
`trace` does here.
"""

import argparse
import asyncio
import sys

import uvicorn
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.propagate import extract
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

from dbgrains import Cluster, ClusterConfig, Grain, State, run
from dbgrains.telemetry.instrumentor import DbgrainsInstrumentor
from dbgrains.testing.member_process import announce, parent_gone
from dbgrains.testing.redis_server import free_port


class Stock(Grain):
    async def take(self) -> None: ...


class Till(Grain):
    async def charge(self) -> None: ...


class Statistics(Grain):
    async def on_receive(self, message: object) -> None: ...


class Order(Grain, transactional=False):
    state = State(str, default="new")

    async def place(self) -> None:
        number = self.context.cluster_identity.identity
        await self.context.grain(Stock, f"tea of {number}").take()
        await self.context.grain(Till, f"till of {number}").charge()
        await self.state.save("placed")
        await self.context.cluster.publisher().publish("orders", number, wait_for="delivered")


def instrument(process: str) -> None:
    provider = TracerProvider(resource=Resource.create({"service.name": process}))
    provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter(), schedule_delay_millis=100))
    trace.set_tracer_provider(provider)
    DbgrainsInstrumentor().instrument()


def web_of(cluster: Cluster) -> Starlette:
    """The web application. It makes its span itself: some web frameworks do so, too, and others need a library."""

    async def place(request: Request) -> Response:
        with trace.get_tracer("web").start_as_current_span(
            "POST /orders", extract(request.headers), trace.SpanKind.SERVER
        ):
            await cluster.grain(Order, request.path_params["order"]).place()
            return Response()

    return Starlette(routes=[Route("/orders/{order}", place, methods=["POST"])])


def main() -> int:
    parser = argparse.ArgumentParser()
    parser.add_argument("--redis", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--web", action="store_true")
    options = parser.parse_args()
    instrument("web" if options.web else "member")

    async def until(cluster: Cluster) -> None:
        if not options.web:
            await cluster.subscribe("orders", cluster.grain(Statistics, "all"), guarantee="at_most_once")
            announce(member_id=cluster.member_id)
            await parent_gone()
            return
        port = free_port()
        server = uvicorn.Server(uvicorn.Config(web_of(cluster), port=port, log_level="warning"))
        serving = asyncio.create_task(server.serve())
        while not server.started and not serving.done():
            await asyncio.sleep(0.01)
        announce(url=f"http://127.0.0.1:{port}")
        await parent_gone()
        server.should_exit = True
        await serving

    kinds = [] if options.web else [Order, Stock, Till, Statistics]
    config = ClusterConfig(request_timeout_s=60.0)  # a new Redis lets the first grains wait
    cluster = Cluster(options.cluster, kinds=kinds, redis=options.redis, client=options.web, config=config)
    return run(cluster, until=until)


if __name__ == "__main__":
    sys.exit(main())
