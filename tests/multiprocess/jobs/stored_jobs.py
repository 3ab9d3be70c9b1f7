"""Leaves a job in each state, for the next release.

python -m tests.multiprocess.jobs.stored_jobs REDIS_URL POSTGRES_DSN

It runs on 0.3.0, and waits to be killed.
"""

from __future__ import annotations

import asyncio
import sys
from datetime import timedelta
from functools import partial

import dbgrains
from dbgrains import (
    Cluster,
    ClusterConfig,
    Grain,
    NonRetryableError,
    PostgresStateStore,
    Reminders,
    State,
    reentrant,
    run,
)
from dbgrains.testing.member_process import announce, parent_gone

RELEASE = "old" if dbgrains.__version__ == "0.3.0" else "new"

STATUSES = {"running": "pending", "retrying": "pending", "waiting": "waiting", "failed": "failed", "refunded": "failed"}


class Sale(Grain):
    history = State(list[str], default_factory=list)

    async def fulfil(self) -> None:
        await self.outbox.step("charge", self.record, "charged")
        if self.context.identity == "waiting":
            await self.outbox.wait("approval", timeout=timedelta(days=1))
        await self.outbox.step("ship", self.ship)

    async def ship(self) -> None:
        if RELEASE == "old":
            if self.context.identity == "running":
                await self.record("packed")
                await asyncio.Event().wait()
            raise (ConnectionError if self.context.identity == "retrying" else NonRetryableError)("no carrier")
        await self.record("shipped")

    async def record(self, event: str) -> None:
        await self.history.save([*self.history.value, f"{event} by {RELEASE}"])

    async def approve(self) -> None:
        await self.outbox.signal("approval")

    @reentrant
    async def events(self) -> list[str]:
        return self.history.value


def sales(redis: str, postgres: str) -> Cluster:
    states = PostgresStateStore(postgres) if postgres else None
    extensions = [] if states is None else [states, Reminders(states.reminder_store())]
    config = ClusterConfig(request_timeout_s=60)
    return Cluster("sales", kinds=[Sale], redis=redis, config=config, extensions=extensions)


async def store(cluster: Cluster) -> None:
    for name, status in STATUSES.items():
        sale = cluster.grain(Sale, name)
        handler = partial(sale.record, "refunded") if name == "refunded" else None
        job = await cluster.outbox.options(key="sale", on_failure=handler).call(sale.fulfil)
        while (
            await cluster.outbox.status(job) != status
            or len(await sale.events()) < (2 if name in ("running", "refunded") else 1)
            or await cluster.reminders.store.count(f"sale/{name}") > 1  # the handler has not ended
        ):
            await asyncio.sleep(0.05)
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(sales(*sys.argv[1:]), until=store))
