"""The web service of the soak test. Each request performs one of `ACTIONS`.

The service stores a bounded amount of data, so whatever keeps growing is a leak in dbgrains.
"""

import asyncio
import ctypes
import gc
import json
import os
import random
import sys
import uuid
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from unittest.mock import patch

from fastapi import FastAPI, Request, Response

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    Grain,
    GrainError,
    LeaseConfig,
    PostgresStateStore,
    PostgresSubscriberStore,
    Reminders,
    State,
    StateList,
    Topics,
    asgi,
    transaction,
)
from dbgrains.model import placement
from dbgrains.remote import link
from dbgrains.telemetry.call_metrics import CallMetrics

ACCOUNTS = 40
CACHE_ENTRIES = 256
SAMPLE_INTERVAL_S = 10
LEASE = LeaseConfig(ttl_s=15, renew_interval_s=2, margin_s=3.75, gap_s=3.3, quarantine_s=15, storage_timeout_s=1.8)
"""Long enough for a busy machine."""


class Account(Grain, transactional=False):
    balance = State(int, default=0)
    history = StateList(int, maxlen=3)

    @transaction
    async def credit(self, amount: int) -> None:
        self.balance.value += amount
        await self.history.append(amount)

    @transaction
    async def transfer(self, to: "Account") -> None:
        self.balance.value -= 1
        await self.outbox.call(to.credit, 1)

    @transaction
    async def lend(self) -> None:
        await self.credit(1)
        await self.outbox.call_later(timedelta(seconds=2), self.credit, -1)

    @transaction
    async def on_receive(self, interest: int) -> None:
        self.balance.value += interest


class Visitor(Grain):
    """Has no state, and a new identity for each request."""

    async def echo(self, data: bytes) -> bytes:
        return data

    async def wait(self) -> None:
        await asyncio.sleep(1)

    async def fail(self) -> None:
        raise GrainError("as requested", code="requested")

    async def numbers(self) -> AsyncIterator[int]:
        for number in range(50):
            yield number


def account(cluster, draw):
    return cluster.grain(Account, str(draw.randrange(ACCOUNTS)))


def visitor(cluster):
    return cluster.grain(Visitor, uuid.uuid4().hex)


async def write(cluster, draw):
    await account(cluster, draw).credit(1)


async def job(cluster, draw):
    await account(cluster, draw).transfer(account(cluster, draw))


async def workflow(cluster, draw):
    await cluster.outbox.call(account(cluster, draw).lend)


async def publish(cluster, draw):
    await cluster.publisher().publish("interest", 1, wait_for="delivered")


async def subscribe(cluster, draw):
    async def receive(context): ...

    topic = f"news/{draw.randrange(10)}"
    await cluster.subscribe(topic, receive)
    try:
        await cluster.publisher().publish(topic, "hello", wait_for="delivered")
    finally:
        await cluster.unsubscribe(topic, receive)


async def echo(cluster, draw):
    data = draw.randbytes(int(draw.paretovariate(0.5)) % 300_000)
    assert await visitor(cluster).echo(data) == data


async def cancel(cluster, draw):
    with suppress(TimeoutError):
        async with asyncio.timeout(0.05):
            await visitor(cluster).wait()


async def fail(cluster, draw):
    with suppress(GrainError):
        await visitor(cluster).fail()


async def abandon_stream(cluster, draw):
    async for number in visitor(cluster).numbers():
        if number == 30:
            break


ACTIONS = {one.__name__: one for one in (write, job, workflow, publish, subscribe, echo, cancel, fail, abandon_stream)}


def new_cluster():
    keep = {"interest": timedelta(seconds=30)}
    if postgres := os.environ.get("SOAK_POSTGRES"):
        states = PostgresStateStore(postgres)
        stores = [states, Reminders(states.reminder_store()), Topics(PostgresSubscriberStore(postgres), keep=keep)]
    else:
        stores = [Topics(keep=keep)]
    return Cluster(
        "soak",
        kinds=[Account.kind(idle_timeout_s=10), Visitor.kind(idle_timeout_s=10)],
        redis=os.environ["SOAK_REDIS"],
        config=ClusterConfig(lease=LEASE, request_timeout_s=40),
        extensions=[*stores, CallMetrics()],
    )


async def report_usage():
    """Write the metrics that only this process can measure to the file `<pid>.usage`, and its tasks to `.tasks`."""
    draft = Path(f"{os.getpid()}.draft")
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    while True:
        gc.collect()
        if trim is not None:
            trim(0)  # free pages that glibc retains are no leak
        tasks = sorted(task.get_name() for task in asyncio.all_tasks())
        draft.with_suffix(".tasks").write_text("\n".join(tasks))
        draft.write_text(json.dumps({"tasks": len(tasks), "objects": sys.getallocatedblocks()}))
        draft.replace(draft.with_suffix(".usage"))
        await asyncio.sleep(SAMPLE_INTERVAL_S)


def shrink_caches():
    """Lower the limits of caches that this load would fill for hours, which looks like a leak and would hide one."""
    for owner, name, smaller in (
        (link, "FrameEncoder", partial(link.FrameEncoder, names_max=CACHE_ENTRIES)),
        (placement, "Rendezvous", partial(placement.Rendezvous, slots=CACHE_ENTRIES)),
    ):
        patch.object(owner, name, smaller).start()


@asynccontextmanager
async def lifespan(app):
    shrink_caches()
    async with asgi.cluster_lifespan(new_cluster)(app) as state, asyncio.TaskGroup() as tasks:
        cluster = state["cluster"]
        await cluster.subscribe("interest", cluster.grain(Account, "0"), guarantee="at_least_once")
        reporting = tasks.create_task(report_usage())
        yield state
        reporting.cancel()


app = FastAPI(lifespan=lifespan)
app.mount("/health", asgi.health_app(metrics=True))


@app.post("/actions/{name}")
async def perform(request: Request, name: str, seed: int) -> Response:
    try:
        await ACTIONS[name](request.state.cluster, random.Random(seed))
    except DbgrainsError as error:
        return Response(status_code=asgi.http_status(error))
    return Response()
