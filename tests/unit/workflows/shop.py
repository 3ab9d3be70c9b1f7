"""Grains and helpers for the tests of workflows. `Order.script` runs the function that a test deploys."""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    State,
    WorkflowRun,
    readonly,
    transaction,
    workflow,
)
from dbgrains.errors import StorageCorruptError
from dbgrains.state.store_selection import declared_state_store
from dbgrains.testing.waiting import until
from dbgrains.workflows.operations.client import RunInspector

DAY = timedelta(days=1)

effects: list[Any] = []
gates: dict[str, asyncio.Event] = {}
deployed: dict[str, Any] = {}
"""Stands for the version of the code."""


async def note(what: Any) -> Any:
    effects.append(what)
    if isinstance(what, str) and what in gates:
        await gates[what].wait()
    return what


async def broken(what: str) -> None:
    effects.append(what)
    raise ConnectionError("carrier is down")


class Account(Grain, transactional=False):
    balance = State(int, default=1000)

    @transaction
    async def debit(self, cents: int) -> None:
        await note("debit")
        if cents > self.balance.value:
            raise GrainError("insufficient funds")
        self.balance.value -= cents

    @transaction
    async def credit(self, cents: int) -> None:
        self.balance.value += cents

    @readonly
    async def get(self) -> int:
        return self.balance.value


class Order(Grain, transactional=False):
    status = State(str, default="new")
    CURRENCY = "EUR"
    fee = 0

    def __init__(self) -> None:
        self.fee = 25

    async def _total(self, cents: int) -> int:
        return cents + self.fee + await self.context.cluster.grain(Account, "ada").get()

    async def _read_status(self) -> str:
        return self.status.value

    @transaction
    async def start_directly(self) -> None:
        await self.script.start()

    async def identify(self, order: "Order") -> str:
        return order.cluster_identity.identity

    async def send_mail(self) -> None:
        await broken("mail")

    async def erase(self) -> None:
        await self.forget()

    @workflow
    async def fulfil(self, buyer: Account, cents: int) -> str:
        await buyer.debit(cents)
        try:
            if not await workflow.wait("approval", bool, timeout=3 * DAY):
                raise GrainError("declined")
            await workflow.options(attempts=5).step("ship", deployed.get("ship", note), "ship")
        except BaseException:
            await buyer.credit(cents)
            raise
        await self.set_status("shipped")
        return f"label {self.context.identity}"

    @transaction
    async def set_status(self, status: str) -> None:
        self.status.value = status

    async def slow_append(self) -> None:
        before = self.status.value
        await note("append")
        await self.status.save(before + "!")

    async def get(self) -> str:
        return self.status.value

    @transaction
    async def place(self, fails: bool) -> None:
        await self.outbox.call(self.script)
        if fails:
            raise GrainError("no")

    async def wait_for_own(self) -> None:
        await self.script()

    @workflow
    async def script(self) -> Any:
        return await deployed["script"](self)

    @workflow
    async def part(self, number: int) -> int:
        try:
            await asyncio.sleep(3600 * number)
        except asyncio.CancelledError:
            await workflow.step("undo", note, f"undo {number}")
            raise
        return int(await workflow.step("work", note, number))


async def shown_to_operators(cluster, run_id):
    return await RunInspector(cluster, 60).timeline(run_id, with_values=True)


async def start(cluster: Cluster, script: Any) -> WorkflowRun[Any]:
    deployed["script"] = script
    return await cluster.grain(Order, "17").script.start()


async def reaches(run: WorkflowRun[Any], state: str) -> None:
    async def has_state() -> bool:
        return (await run.status()).state == state

    await until(has_state)


async def evict(cluster: Cluster) -> None:
    """Deactivate all runs, so that the next input replays them."""
    for kind, hosted in cluster._hosted.items():
        for identity, cell in list(hosted.active.items()) if kind.startswith("order.") else ():
            cell.deactivate()
            try:
                await cluster.workflow(f"{kind}/{identity}").status()  # the next activation responds, without a replay
            except GrainError as error:
                if error.code != "run_not_found":  # `pass_time` can expire a run that is still in memory
                    raise


def crash(cluster: Cluster, kind: str) -> None:
    """Drop the activations of a kind, as a crash of their member would."""
    for cell in list(cluster._hosted[kind].active.values()):
        cell._activator.stopping.drop(cell, "test")


async def code_of(call: Any) -> str:
    with pytest.raises(GrainError) as raised:
        await call
    return raised.value.code


@contextmanager
def unreadable(cluster: Cluster, run: WorkflowRun[Any]) -> Iterator[None]:
    """Deactivate a run, and fail every attempt to load its state."""
    store = declared_state_store(cluster)
    load = store.open

    async def failing(context: Any) -> Any:
        if str(context.cluster_identity) == run.id:
            raise StorageCorruptError("bad sector")
        return await load(context)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "open", failing)
        crash(cluster, run.id.partition("/")[0])
        yield
