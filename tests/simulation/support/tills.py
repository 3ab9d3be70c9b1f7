"""Grains that sell orders in transactions, and every way to call them with an idempotency key in virtual time.

An order is a string such as "job-7". It names the method body to run, and is also the key.
"""

import importlib
import json
import sys
import tempfile
from functools import lru_cache
from pathlib import Path
from types import SimpleNamespace

import grpc
import httpx
from google.protobuf.wrappers_pb2 import Int32Value, StringValue

from dbgrains import DbgrainsError, Grain, GrainError, Outcome, State, oneway, readonly, transaction
from dbgrains.asgi import gateway
from dbgrains.codegen.command import Job, write
from dbgrains.grpc_server.calls import Calls
from dbgrains.grpc_server.service import ServedService
from tests.released.class_options import NOT_TRANSACTIONAL

PROTO = """
syntax = "proto3";
package tills;
import "google/protobuf/wrappers.proto";
service Till {
  rpc Sell (google.protobuf.StringValue) returns (google.protobuf.Int32Value);
  rpc Read (google.protobuf.StringValue) returns (google.protobuf.StringValue);
}
"""
BODIES = ("plain", "call", "oneway", "job", "deactivate", "raise", "refuse")
REFUSED = -1


def _generate():
    with tempfile.TemporaryDirectory() as folder:
        proto = Path(folder, "tills.proto")
        proto.write_text(PROTO)
        write(Job([proto], [proto.parent], proto.parent))
        sys.path.insert(0, folder)
        try:
            importlib.import_module("tills_pb2")
            return importlib.import_module("tills_grain")
        finally:
            sys.path.remove(folder)


generated = _generate()


class Warehouse(Grain, **NOT_TRANSACTIONAL):
    shipped = State(list[str], default=[])

    async def reserve(self) -> None: ...

    @oneway
    async def notify(self) -> None: ...

    @transaction
    async def ship(self, order: str) -> None:
        self.shipped.value.append(order)

    @readonly
    async def read(self) -> list[str]:
        return self.shipped.value


async def _sell(till, order: str) -> int:
    """Returns the order's position among the till's sales."""
    body, warehouse = order.partition("-")[0], till.context.grain(Warehouse, "main")
    if body == "refuse":
        return REFUSED
    till.sold.value.append(order)
    match body:
        case "call":
            await warehouse.reserve()
        case "oneway":
            await warehouse.notify()
        case "job":
            await till.outbox.call(warehouse.ship, order)
        case "deactivate":
            till.context.deactivate()
        case "raise":
            raise GrainError("declined", code="declined")
    return len(till.sold.value) - 1


class Till(Grain, **NOT_TRANSACTIONAL):
    sold = State(list[str], default=[])

    @transaction
    async def sell(self, order: str) -> int:
        return await _sell(self, order)

    @transaction
    async def on_receive(self, order: str) -> int:
        return await _sell(self, order)

    @transaction
    async def read(self) -> list[str]:
        return self.sold.value


class ProtoTill(generated.TillBase, **NOT_TRANSACTIONAL):
    sold = State(list[str], default=[])

    @transaction
    async def sell(self, request):
        return Int32Value(value=await _sell(self, request.value))

    @transaction
    async def read(self, request):
        return StringValue(value=" ".join(self.sold.value))


KINDS = [Till, ProtoTill, Warehouse]


class CallFailedError(Exception):
    """An error as its caller sees it, whatever the protocol."""

    def __init__(self, text: str, *, should_retry: bool) -> None:
        super().__init__(text)
        self.should_retry = should_retry


async def sell(way: str, cluster, order: str, timeout_s: float) -> int:
    """Make one call. Raises CallFailedError."""
    try:
        return await WAYS[way](cluster, order, timeout_s)
    except DbgrainsError as error:
        should_retry = error.outcome is Outcome.MAY_HAVE_RUN or error.retryable
        raise CallFailedError(repr(error), should_retry=should_retry) from error


async def sales(cluster) -> list[tuple[int, str]]:
    """The orders that both tills have applied, with their positions."""
    typed = await cluster.grain(Till, "main").read()
    proto = await generated.get_till(cluster, "main").read(StringValue())
    return [*enumerate(typed), *enumerate(proto.value.split())]


async def _by_reference(cluster, order, timeout_s):
    return await cluster.grain(Till, "main", timeout=timeout_s, idempotency_key=order).sell(order)


async def _by_request(cluster, order, timeout_s):
    return await cluster.request("main", "till", order, timeout_s, idempotency_key=order)


async def _by_generated_client(cluster, order, timeout_s):
    till = generated.get_till(cluster, "main", timeout=timeout_s, idempotency_key=order)
    return (await till.sell(StringValue(value=order))).value


@lru_cache(maxsize=4)
def _gateway_of(cluster, timeout_s):
    return gateway(cluster, kinds=[Till], timeout=timeout_s)


async def _by_http(cluster, order, timeout_s):
    transport = httpx.ASGITransport(_gateway_of(cluster, timeout_s))
    url, headers = "http://localhost/till/main/sell", {"Idempotency-Key": order}
    response = await transport.handle_async_request(httpx.Request("POST", url, json={"order": order}, headers=headers))
    body = json.loads(await response.aread())
    if response.is_error:
        should_retry = body["outcome"] == "MAY_HAVE_RUN" or "Retry-After" in response.headers
        raise CallFailedError(f"{response.status_code} {body}", should_retry=should_retry)
    return body


async def _by_grpc(cluster, order, timeout_s):
    """Call the server's handler directly, because grpcio's transport needs real time."""

    async def abort(code, text, _metadata):
        transient = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.ABORTED, grpc.StatusCode.DEADLINE_EXCEEDED)
        raise CallFailedError(f"{code.name} {text}", should_retry=code in transient)

    context = SimpleNamespace(
        invocation_metadata=lambda: [("grain-identity", "main"), ("grain-idempotency-key", order)],
        time_remaining=lambda: timeout_s,
        peer=lambda: "client",
        abort=abort,
    )
    handlers = Calls(cluster, 1, authenticate=lambda _: "ada").handler(ServedService(generated.TillActor))
    handler = handlers.service(SimpleNamespace(method="/tills.Till/Sell"))
    reply = await handler.unary_unary(StringValue(value=order).SerializeToString(), context)
    return Int32Value.FromString(reply).value


WAYS = {
    "reference": _by_reference,
    "request": _by_request,
    "generated": _by_generated_client,
    "http": _by_http,
    "grpc": _by_grpc,
}
