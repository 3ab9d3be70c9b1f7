"""The counters and the workflow in Restate: its server in front of a Python service on granian."""

import asyncio
import gc
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from typing import Final

import restate
import uvloop
from granian.constants import Interfaces
from granian.server.embed.asyncio import Server
from restate.serde import BytesSerde

from benchmarks.fixtures.counter import add_one
from benchmarks.fixtures.gc_threshold import THRESHOLD
from benchmarks.fixtures.order import PlaceOrder
from benchmarks.http.durable_http.service import (
    COUNTERS,
    READY_S,
    RETENTION_S,
    STEPS,
    ApprovalPaths,
    Service,
    Setup,
    payee_of,
    post,
)
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.redis_server import DIES_WITH_US, free_port

SETTINGS: Final = """\
default-num-partitions = 1
default-journal-retention = "0s"
default-idempotency-retention = "{retention}"
disable-telemetry = true
listen-mode = "tcp"
bind-ip = "127.0.0.1"
advertised-host = "127.0.0.1"
bind-port = {fabric}
[worker]
cleanup-interval = "{retention}"
[admin]
bind-address = "127.0.0.1:{admin}"
[ingress]
bind-address = "127.0.0.1:{ingress}"
"""
"""The first two settings about halve the CPU time per request at 64 connections."""

APPROVAL: Final = ApprovalPaths(
    "/Approval/%%d/run/send", "/Approval/%%d/approve", "/restate/workflow/Approval/%%d/attach"
)

counter = restate.VirtualObject("Counter")
chain = restate.Service("Chain")
approval = restate.Workflow("Approval")
bank = restate.Service("Bank")


@counter.handler()
async def increment(context: restate.ObjectContext) -> int:
    value: int = (await context.get("value") or 0) + 1
    context.set("value", value)
    return value


@counter.handler()
async def place(context: restate.ObjectContext, body: PlaceOrder) -> int:
    value: int = (await context.get("value") or 0) + 1
    context.set("value", value)
    context.set("order", body.order.model_dump_json().encode(), serde=BytesSerde())
    return value


@counter.handler(kind="shared")
async def get(context: restate.ObjectSharedContext) -> int:
    value: int = await context.get("value") or 0
    return value


@counter.handler()
async def add(context: restate.ObjectContext, amount: int) -> None:
    context.set("value", (await context.get("value") or 0) + amount)


@bank.handler()
async def pay(context: restate.Context) -> None:
    payer, request = context.request().headers["x-restate-ingress-path"].partition("?")[2].split("-")
    debit = context.object_call(add, key=payer, arg=-1)
    credit = context.object_call(add, key=str(payee_of(int(payer), request)), arg=1)
    await restate.gather(debit, credit)


@chain.handler()
async def run(context: restate.Context) -> int:
    value = 0
    for _ in range(STEPS):
        value = await context.run_typed("add", add_one, value=value)
    return value


@approval.main(name="run")
async def count_if_approved(context: restate.WorkflowContext) -> int:
    value: int = await context.run_typed("add", add_one, value=0)
    await context.promise("approval").value()
    for _ in range(STEPS - 1):
        value = await context.run_typed("add", add_one, value=value)
    return value


@approval.handler()
async def approve(context: restate.WorkflowSharedContext) -> None:
    await context.promise("approval").resolve(True)


@asynccontextmanager
async def start(setup: Setup) -> AsyncIterator[Service]:
    port, admin, ingress = free_port(), free_port(), free_port()
    retention = f"{RETENTION_S}s" if setup.expiring else "1d"
    with _server(SETTINGS.format(fabric=free_port(), admin=admin, ingress=ingress, retention=retention)):
        async with await MemberProcess.start(__name__, str(port), ready_timeout_s=READY_S):
            await asyncio.to_thread(_post_when_ready, admin, "/deployments", {"uri": f"http://127.0.0.1:{port}"})
            await asyncio.to_thread(_post_when_ready, ingress, "/Counter/0/get")
            stored_total = partial(asyncio.to_thread, _stored_total, ingress)
            has_retained = partial(asyncio.to_thread, _has_retained, admin)
            yield Service(
                ingress,
                "/Counter/%d/increment",
                stored_total,
                has_retained,
                partial(asyncio.to_thread, _balances, ingress),
                approval=APPROVAL,
                paths={
                    "place": "/Counter/%d/place",
                    "transfer": "/Bank/pay?%d-transfer",
                    "donate": "/Bank/pay?%d-donate",
                },
            )


@contextmanager
def _server(settings: str) -> Iterator[None]:
    """Run restate-server in a temporary directory. Its log is added to any error."""
    with tempfile.TemporaryDirectory(prefix="dbgrains-restate-") as directory:
        config, log = Path(directory, "restate.toml"), Path(directory, "log")
        config.write_text(settings)
        command = ["/bin/sh", "-c", DIES_WITH_US, "restate-server", "--no-logo", "--config-file", str(config)]
        environment = {"PATH": os.environ["PATH"]}  # RESTATE_* variables would override the settings
        with (
            log.open("wb") as output,
            subprocess.Popen(
                command, cwd=directory, env=environment, stdin=subprocess.PIPE, stdout=output, stderr=output
            ),
        ):  # leaving the block closes stdin, which kills the server
            try:
                yield
            except Exception as error:
                error.add_note(f"restate-server logged:\n{log.read_text()[-2000:]}")
                raise


def _stored_total(ingress: int, first: int = 0) -> int:
    paths = (f"/Counter/{number}/get" for number in range(first, first + COUNTERS))
    with ThreadPoolExecutor(16) as pool:
        return sum(pool.map(partial(post, ingress), paths))


def _balances(ingress: int) -> tuple[int, int]:
    """The counters serve as accounts."""
    return _stored_total(ingress), _stored_total(ingress, first=COUNTERS)


def _post_when_ready(port: int, path: str, body: object = None) -> None:
    deadline = time.monotonic() + READY_S
    while True:
        try:
            post(port, path, body)
        except OSError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
        else:
            return


def _has_retained(admin: int) -> bool:
    return bool(post(admin, "/query", {"query": "SELECT id FROM sys_invocation_status LIMIT 1"})["rows"])


async def main() -> None:
    server = Server(restate.app([counter, chain, approval, bank]), port=int(sys.argv[1]), interface=Interfaces.ASGINL)
    serving = asyncio.create_task(server.serve())
    announce()
    await parent_gone()
    server.stop()
    await serving


if __name__ == "__main__":
    gc.set_threshold(*THRESHOLD)
    uvloop.run(main())
