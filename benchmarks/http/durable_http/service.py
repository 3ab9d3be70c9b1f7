"""What the systems of the durable HTTP benchmark have in common."""

import asyncio
import gc
import json
import logging
import os
import socket
import urllib.request
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from typing import Any, Final, Literal, NamedTuple

import structlog
import uvicorn

from benchmarks.fixtures.gc_threshold import THRESHOLD
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone

COUNTERS: Final = 1000
READY_S: Final = 90.0

STEPS: Final = 3
WORKFLOW_PATH: Final = "/Chain/run"
"""A POST to this path runs a new workflow of `STEPS` steps, in every system that has workflows."""

RETENTION_S: Final = 1
"""How long an expiring system retains keys and completed runs, and the interval at which it deletes them."""

LIFETIME_S: Final = 2 * RETENTION_S
EXPIRING: Final = "--expiring"

SHARED_PORT: Final = "BENCHMARK_SHARED_PORT"
"""The environment variable with the port of a system's first worker, on which the others listen too."""

_NO_PROXY: Final = urllib.request.build_opener(urllib.request.ProxyHandler({}))


RequestName = Literal["increment", "hot", "place", "change", "read", "batch", "group", "transfer", "donate"]
"""`hot` is an increment that a system tunes for a hot key. `place` stores the `PlaceOrder` in its body, and `change`
one line of it. `batch` increments one counter through `fixtures/sale`, and `group` with shared commits. These add one
to `stored_total`. `transfer` and `donate` move one coin from an account to its `payee_of`.
"""

TRANSFER_PATHS: Final[Mapping[RequestName, str]] = {
    "transfer": "/accounts/%d/transfer",
    "donate": "/accounts/%d/donate",
}


def payee_of(payer: int, request: str) -> int:
    """The payers are the accounts below `COUNTERS`, and as many payees follow them."""
    return COUNTERS + (payer if request == "transfer" else 0)


class ApprovalPaths(NamedTuple):
    """The routes of a workflow that waits for a signal. `%%d` stands for the run's number."""

    start: str = "/approvals/%%d"
    signal: str = "/approvals/%%d/approve"
    result: str = "/approvals/%%d"


@dataclass(frozen=True)
class Setup:
    """The conditions under which all systems run."""

    redis: str
    postgres: str
    """URLs of servers that fsync each write before they acknowledge it."""

    expiring: bool = False
    """Whether the systems delete keys and runs after `RETENTION_S`. Otherwise these outlast the benchmark."""

    workers: int = 1
    """The processes that share each system's HTTP port. Restate always has its server and one service."""

    delay_s: float = 0
    """The time that a relay adds to each reply."""

    @property
    def flags(self) -> list[str]:
        """The last arguments of a system's process."""
        return [EXPIRING] if self.expiring else []


@dataclass(frozen=True)
class Service:
    """A running system that serves counters on loopback."""

    port: int
    path: str
    """A POST to this path increments a counter, once per `Idempotency-Key`. `%d` stands for the counter's number."""

    stored_total: Callable[[], Awaitable[int]]
    """Reads the sum of all counters from storage. It may stop the service."""

    has_retained: Callable[[], Awaitable[object]]
    """Returns a true value while any key or run remains to be deleted."""

    balances: Callable[[], Awaitable[tuple[int, int]]]
    """Reads the total of the payers, and that of the payees."""

    key_lifetime_s: float = LIFETIME_S
    """The age by which an expiring system deletes a key."""

    approval: ApprovalPaths = field(default_factory=ApprovalPaths)

    paths: Mapping[RequestName, str] = field(default_factory=dict)
    """The paths of the further requests that the system serves."""


type Start = Callable[[Setup], AbstractAsyncContextManager[Service]]


@asynccontextmanager
async def workers_of(setup: Setup, module: str, *arguments: str) -> AsyncIterator[list[MemberProcess]]:
    """Run `module` in each worker. All of them announce the same port."""
    async with AsyncExitStack() as stack:
        port, workers = 0, list[MemberProcess]()
        for _ in range(setup.workers):
            worker = await MemberProcess.start(
                module, *arguments, *setup.flags, environment={SHARED_PORT: str(port)}, ready_timeout_s=READY_S
            )
            workers.append(await stack.enter_async_context(worker))
            port = worker.announcement["port"]
        yield workers


def post(port: int, path: str, body: object = None) -> Any:
    """Send one blocking request to loopback, and decode its JSON response."""
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", method="POST")
    request.add_header("Accept", "application/json")
    if body is not None:
        request.data = json.dumps(body).encode()
        request.add_header("Content-Type", "application/json")
    with _NO_PROXY.open(request, timeout=30) as response:
        return json.load(response)


async def serve_and_sweep(app: Any, sweep: Callable[[], Awaitable[object]]) -> None:
    """Serve `app`, and call `sweep` every `RETENTION_S`. For systems that delete nothing automatically."""
    serving = asyncio.create_task(serve(app))
    while not serving.done():
        await asyncio.gather(sweep(), asyncio.wait([serving], timeout=RETENTION_S))
    await serving


async def serve(app: Any) -> None:
    """Serve `app` with uvicorn in a child process. Announce the port, and stop when the parent exits."""
    gc.set_threshold(*THRESHOLD)
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    server = uvicorn.Server(uvicorn.Config(app, http="httptools", log_level="warning", access_log=False))
    with socket.create_server(("127.0.0.1", int(os.getenv(SHARED_PORT, "0"))), reuse_port=True) as listener:
        serving = asyncio.create_task(server.serve([listener]))
        while not server.started and not serving.done():
            await asyncio.sleep(0.01)
        if server.started:
            announce(port=listener.getsockname()[1])
            await asyncio.wait([serving, asyncio.create_task(parent_gone())], return_when=asyncio.FIRST_COMPLETED)
        server.should_exit = True
        await serving
