"""The counters as grains behind the HTTP gateway, and the workflows behind routes, on Redis or PostgreSQL."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from functools import partial
from typing import Final

import uvloop
from fastapi import FastAPI, Request, Response

from benchmarks.fixtures.counter import Chain, SavingCounter, add_one
from benchmarks.fixtures.order import Cart
from benchmarks.fixtures.sale import Sale
from benchmarks.http.durable_http.service import (
    COUNTERS,
    EXPIRING,
    READY_S,
    RETENTION_S,
    STEPS,
    TRANSFER_PATHS,
    WORKFLOW_PATH,
    Service,
    Setup,
    payee_of,
    post,
    serve,
    workers_of,
)
from dbgrains import Cluster, ClusterConfig, Grain, State, group_commit, readonly, transaction, workflow
from dbgrains.asgi import cluster_lifespan, gateway
from dbgrains.core.grains.idempotency_key import TRAVEL_TIME_MAX_S
from dbgrains.state.receipts.stored_keys import BUCKETS_PER_RETENTION

EXPIRING_TIMEOUT_S: Final = 2.0
"""A key is stored while its call can be resent, so a short timeout shortens each round of `steady_state`."""

KEY_LIFETIME_S: Final = (EXPIRING_TIMEOUT_S + TRAVEL_TIME_MAX_S) * (1 + 1 / BUCKETS_PER_RETENTION)


class ExpiringChain(Grain):
    """Counts like `Chain`, in runs that are soon deleted."""

    @workflow(keep=timedelta(seconds=RETENTION_S))
    async def count_to(self, steps: int) -> int:
        value = 0
        for _ in range(steps):
            value = await workflow.step("add", add_one, value)
        return value


class Approval(Grain):
    """Counts in a workflow that waits for a signal after its first step."""

    @workflow
    async def count_to(self, steps: int) -> int:
        value = await workflow.step("add", add_one, 0)
        await workflow.wait("approval", bool)
        for _ in range(steps - 1):
            value = await workflow.step("add", add_one, value)
        return value


class GroupedCounter(Grain, transactional=True, kind="grouped"):
    """A counter whose queued calls share a write."""

    count = State(int, default=0)

    @group_commit
    async def increment(self) -> int:
        self.count.value += 1
        return self.count.value

    @readonly
    async def get(self) -> int:
        return self.count.value


class Account(Grain, transactional=True):
    """Pays another account in one transaction."""

    coins = State(int, default=0)

    async def deposit(self, amount: int) -> None:
        self.coins.value += amount

    @transaction(across=True)
    async def pay(self, to: Account, amount: int) -> int:
        self.coins.value -= amount
        await to.deposit(amount)
        return self.coins.value

    @readonly
    async def get(self) -> int:
        return self.coins.value


def new_cluster(url: str, *, expiring: bool = False) -> Cluster:
    counters = SavingCounter.kind(keep_keys=RETENTION_S if expiring else timedelta(days=1))
    config = ClusterConfig(idempotency_ttl_s=RETENTION_S) if expiring else ClusterConfig()
    kinds = (counters, GroupedCounter, Cart, Sale, Chain, ExpiringChain, Approval, Account)
    if url.startswith("redis"):
        return Cluster("on-redis", kinds=kinds, redis=url, config=config)
    return Cluster("on-postgres", kinds=kinds, postgres=url, config=config)


def on_redis(setup: Setup) -> AbstractAsyncContextManager[Service]:
    return _start(setup.redis, setup)


def on_postgres(setup: Setup) -> AbstractAsyncContextManager[Service]:
    return _start(setup.postgres, setup)


@asynccontextmanager
async def _start(url: str, setup: Setup) -> AsyncIterator[Service]:
    async with workers_of(setup, __name__, url) as workers:
        port = workers[0].announcement["port"]
        if setup.expiring:  # the load's short timeout would not outlast the quarantine of a new cluster
            await asyncio.to_thread(post, port, "/ready")

        @asynccontextmanager
        async def reloaded() -> AsyncIterator[Cluster]:
            for worker in workers:
                await worker.terminate()  # so that a new member loads the grains from the database
            async with new_cluster(url) as cluster:
                yield cluster

        async def balances() -> tuple[int, int]:
            async with reloaded() as cluster:
                accounts = [cluster.grain(Account, number, timeout=READY_S) for number in range(2 * COUNTERS)]
                coins = await asyncio.gather(*(account.get() for account in accounts))
                return sum(coins[:COUNTERS]), sum(coins[COUNTERS:])

        async def stored_total() -> int:
            async with reloaded() as cluster:
                counters = [cluster.grain(SavingCounter, str(number), timeout=READY_S) for number in range(COUNTERS)]
                carts = [cluster.grain(Cart, str(number), timeout=READY_S) for number in range(COUNTERS)]
                total = sum(await asyncio.gather(*(counter.get() for counter in counters)))
                total += await cluster.grain(Sale, "one", timeout=READY_S).get()
                grouped = [cluster.grain(GroupedCounter, str(number), timeout=READY_S) for number in range(COUNTERS)]
                total += sum(await asyncio.gather(*(counter.get() for counter in grouped)))
                return total + sum(await asyncio.gather(*(cart.get() for cart in carts)))

        has_retained = partial(asyncio.to_thread, post, port, "/retained")
        yield Service(
            port,
            "/grains/saving/%d/increment",
            stored_total,
            has_retained,
            balances,
            KEY_LIFETIME_S,
            paths={
                "place": "/grains/cart/%d/place",
                "change": "/grains/cart/%d/change",
                "read": "/grains/cart/%d/customer",
                "batch": "/sales/%%d",
                "group": "/grains/grouped/%d/increment",
                **TRANSFER_PATHS,
            },
        )


def _add_approvals(app: FastAPI, cluster: Cluster) -> None:
    @app.post("/approvals/{key}")
    async def start(key: str) -> None:
        await cluster.grain(Approval, "one").count_to.options(key=key).start(STEPS)

    @app.post("/approvals/{key}/approve")
    async def approve(key: str) -> None:
        await cluster.grain(Approval, "one").count_to.options(key=key).run.signal("approval", True)

    @app.get("/approvals/{key}")
    async def result(key: str) -> int:
        return await cluster.grain(Approval, "one").count_to.options(key=key).run.result()


def main() -> None:
    expiring = EXPIRING in sys.argv
    cluster = new_cluster(sys.argv[1], expiring=expiring)
    app = FastAPI(lifespan=cluster_lifespan(cluster))
    app.mount(
        "/grains",
        gateway(kinds=[SavingCounter, GroupedCounter, Cart], timeout=EXPIRING_TIMEOUT_S if expiring else None),
    )

    @app.post(WORKFLOW_PATH)
    async def run() -> int:
        chain = cluster.grain(ExpiringChain, "one") if expiring else cluster.grain(Chain, "one")
        return await chain.count_to(STEPS)

    @app.post("/sales/{order}")
    async def buy(order: str) -> int:
        return await cluster.grain(Sale, "one").buy(order)

    async def pay(request: Request) -> Response:
        payer = request.path_params["payer"]
        payee = cluster.grain(Account, payee_of(payer, request.path_params["request"]))
        return Response(str(await cluster.grain(Account, payer).pay(payee, 1)), media_type="application/json")

    app.add_route("/accounts/{payer:int}/{request}", pay, methods=["POST"])
    _add_approvals(app, cluster)

    @app.post("/ready")
    async def wait_until_ready() -> None:
        await cluster.grain(SavingCounter, "0", timeout=READY_S).get()

    @app.post("/retained")
    async def has_retained() -> bool:
        store = cluster.reminders.store  # every pending deletion is a reminder
        return bool(await store.used(list(range(store.queues))))

    uvloop.run(serve(app))


if __name__ == "__main__":
    main()
