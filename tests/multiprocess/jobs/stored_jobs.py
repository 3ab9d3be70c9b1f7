"""Runs on 0.10.0, the last release with steps in jobs, and leaves a job half-way in each state.

python -m tests.multiprocess.jobs.stored_jobs REDIS_URL POSTGRES_DSN store|serve
"""

import asyncio
import sys
from datetime import timedelta
from functools import partial

from dbgrains import Cluster, ClusterConfig, Grain, GrainOutbox, LeaseConfig, NonRetryableError, State, reentrant, run
from dbgrains.testing.member_process import announce, parent_gone

STATUSES = {
    "failed": "failed",
    "running": "pending",
    "retrying": "pending",
    "waiting": "waiting",
    "sleeping": "waiting",
    "signalled": "waiting",
}


class Sale(Grain, transactional=False):
    history = State(list[str], default_factory=list)

    async def fulfil(self) -> None:
        if not hasattr(GrainOutbox, "step"):  # the steps were removed in place, so a run would charge again
            await self.record("charged")
            return
        await self.outbox.step("charge", self.record, "charged")
        if self.context.identity in ("waiting", "signalled"):
            await self.outbox.wait("approval", timeout=timedelta(days=1))
        if self.context.identity == "sleeping":
            await self.outbox.sleep(3)
        await self.outbox.step("ship", self.ship)

    async def ship(self) -> None:
        if "store" in sys.argv:
            if self.context.identity == "retrying":
                raise ConnectionError("no carrier")
            if self.context.identity == "failed":
                raise NonRetryableError("no such address")
            await asyncio.Event().wait()
        await self.record("shipped")

    async def record(self, event: str) -> None:
        await self.history.save([*self.history.value, event])

    async def send(self, name: str) -> str:
        sale = self.context.cluster.grain(Sale, name)
        return await self.outbox.options(on_failure=partial(sale.record, "refunded")).call(sale.fulfil)

    async def approve(self) -> None:
        await self.outbox.signal("approval")

    async def close(self) -> None:
        await self.forget()

    @reentrant
    async def events(self) -> list[str]:
        return self.history.value


def sales(redis: str, postgres: str) -> Cluster:
    config = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=10.0, margin_s=3.0, quarantine_s=10.0))
    return Cluster("sales", kinds=[Sale], redis=redis, postgres=postgres or None, config=config)


async def store(cluster: Cluster) -> None:
    jobs = {}
    for name, status in STATUSES.items():
        sale = cluster.grain(Sale, name)
        sender, outbox = cluster.grain(Sale, "sender"), cluster.outbox.options()
        job = jobs[name] = await (outbox.call(sale.fulfil) if status == "failed" else sender.send(name))
        while await cluster.outbox.status(job) != status or not await sale.events():
            await asyncio.sleep(0.05)
    from dbgrains.reminders.queue_calls import QueueCalls  # only 0.10.0 runs this function

    QueueCalls._wake_job = lambda *_: asyncio.Event().wait()  # the member is killed before it delivers this signal
    await cluster.grain(Sale, "signalled").approve()
    await serve(cluster, jobs=jobs)


async def approve(cluster: Cluster) -> None:
    await cluster.grain(Sale, "waiting").approve()
    await cluster.grain(Sale, "sender").close()  # its jobs must stay
    await serve(cluster)


async def serve(cluster: Cluster, **facts: object) -> None:
    announce(member_id=cluster.system.id, **facts)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(sales(*sys.argv[1:3]), until=store if "store" in sys.argv else approve))
