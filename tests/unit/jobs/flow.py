"""A grain that runs the functions of a test as jobs, and steps for them."""

from __future__ import annotations

import asyncio
from datetime import timedelta

from dbgrains import (
    Cluster,
    Grain,
    State,
    oneway,
    reentrant,
    transaction,
)

SECOND, HOUR, DAY = timedelta(seconds=1), timedelta(hours=1), timedelta(days=1)

BODIES = []
"""The methods of `Flow` run the functions in this list, so that each test has its workflow next to its assertions."""

SEEN = []


class Flow(Grain):
    total = State(int, default=0)

    async def run(self, body: int) -> None:
        await BODIES[body](self)

    @reentrant
    async def run_interleaved(self, body: int) -> None:
        await BODIES[body](self)

    @transaction
    async def add(self, amount: int) -> int:
        self.total.value += amount
        if amount < 0:
            raise ValueError("negative")
        return self.total.value

    @reentrant
    async def read(self) -> int:
        return self.total.value

    async def undo(self) -> None:
        SEEN.append("undone")

    @oneway
    async def note(self) -> None:
        SEEN.append("one-way call")


class Driver:
    def __init__(self, cluster: Cluster):
        self.cluster, self.flow = cluster, cluster.grain(Flow, "x")
        self.pass_time = cluster.reminders.pass_time
        self.status = cluster.outbox.status

    async def do(self, body, identity="x"):
        """Run `body` in an ordinary call."""
        BODIES.append(body)
        await self.cluster.grain(Flow, identity).run(len(BODIES) - 1)

    async def start(self, body, *, method="run", sender=None, **options):
        """Run `body` as a job of the grain `x`, until it finishes, fails or waits."""
        BODIES.append(body)
        number, jobs = len(BODIES) - 1, []

        async def store(owner):
            jobs.append(await owner.outbox.options(**options).call(getattr(self.flow, method), number))

        await (store(self.cluster) if sender is None else self.do(store, sender))
        await self.pass_time(timedelta(0))
        return jobs[0]

    async def signal(self, name, value=None):
        await self.do(lambda flow: flow.outbox.signal(name, value))
        await self.pass_time(timedelta(0))

    async def deactivate(self):
        async def deactivate(flow):
            flow.context.deactivate()

        await self.do(deactivate)

    async def error_of(self, job):
        stored = await self.cluster.reminders.store.get(*job.rsplit("/", 1))
        return stored.read()[1].error


async def see(value: str) -> str:
    SEEN.append(value)
    return value


async def fail_once(name: str) -> str:
    SEEN.append(name)
    if SEEN.count(name) == 1:
        raise ConnectionError(f"{name} is down")
    return name


async def approval(flow):
    try:
        SEEN.append(await flow.outbox.wait("approval", int, timeout=DAY))
    except TimeoutError:
        SEEN.append("timeout")


async def in_task_group(*waits):
    async with asyncio.TaskGroup() as group:
        for wait in waits:
            group.create_task(wait)
