"""Workflows under crashes, pauses, restarts and lost database replies: each transaction once, and one branch."""

import asyncio
import random
from collections import Counter, defaultdict
from contextlib import suppress
from typing import Any

import pytest

from dbgrains import DbgrainsError, Grain, GrainError, Reminders, StateMap, readonly, workflow
from dbgrains.testing.simulation.simulation import Simulation, Stage

RUNS = 30


class Carriers:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.branches = defaultdict[str, set[str]](set)
        """What any execution or replay has acted on."""


carriers = Carriers(0)


class Ledger(Grain, transactional=True):
    entries = StateMap(int, str)

    async def book(self, entry: str) -> None:
        await asyncio.sleep(carriers.random.uniform(0, 0.3))
        await self.entries.put(await self.entries.count(), entry)

    @readonly
    async def read(self) -> list[str]:
        return [entry async for _, entry in self.entries.items()]


async def quote(carrier: str) -> str:
    await asyncio.sleep(carriers.random.uniform(0, 1))
    return carrier


async def ship(order: str, carrier: str) -> None:
    carriers.branches[order].add(carrier)
    await asyncio.sleep(carriers.random.uniform(0, 0.5))
    if carriers.random.random() < 0.5:
        raise ConnectionError(carrier)


class Order(Grain):
    @workflow
    async def fulfil(self, ledger: Ledger) -> str:
        order = self.context.identity
        await ledger.book("debit")
        try:
            quotes = [asyncio.create_task(workflow.step("quote", quote, name)) for name in ("air", "sea")]
            done, _ = await asyncio.wait(quotes, return_when=asyncio.FIRST_COMPLETED)
            carrier = done.pop().result()
            await ledger.book(f"carrier {carrier}")
            carriers.branches[order].add(carrier)
            try:
                async with asyncio.timeout(4):
                    await workflow.wait("approval")
                how = "approved"
            except TimeoutError:
                how = "silent"
            await ledger.book(how)
            carriers.branches[f"{order} approval"].add(how)
            await asyncio.gather(*(self.pack(ledger, number) for number in range(3)))
            await workflow.options(attempts=2).step("ship", ship, order, carrier)
            await ledger.book("settle")
        except BaseException:
            await ledger.book("refund")
            raise
        return carrier

    @workflow
    async def pack(self, ledger: Ledger, number: int) -> None:
        await asyncio.sleep(number)
        await ledger.book(f"pack {number}")


async def insist(client: Any, call: Any) -> Any:
    while True:
        try:
            return await client.process.run(call())
        except DbgrainsError as error:
            if isinstance(error, GrainError) and error.raised in (None, GrainError):
                raise
            await asyncio.sleep(0.5)


async def customer(client: Any, name: str, draw: random.Random) -> None:
    cluster = client.cluster
    await asyncio.sleep(draw.uniform(0, 8))
    order, ledger = cluster.grain(Order, name), cluster.grain(Ledger, name)
    run = await insist(client, lambda: order.fulfil.options(key="k").start(ledger))
    await asyncio.sleep(draw.uniform(0, 8))
    with suppress(GrainError):
        await insist(client, run.cancel if draw.random() < 0.3 else lambda: run.signal("approval", key="once"))
    try:
        carrier = await insist(client, run.result)
    except GrainError:
        carrier = None
    await asyncio.sleep(2)
    entries = await insist(client, ledger.read)

    assert max(Counter(entries).values()) == 1, entries
    assert (entries[0], entries[-1]) == ("debit", "settle" if carrier else "refund"), entries
    assert not {"settle", "refund"} <= set(entries)
    assert len(carriers.branches[name]) <= 1
    assert len(carriers.branches[f"{name} approval"]) <= 1
    if carrier:
        assert (len(entries), entries[1], carriers.branches[name]) == (7, f"carrier {carrier}", {carrier})


async def scenario(sim: Simulation) -> None:
    draw = sim.random("faults")
    await sim.open_database()
    for name in "abc":
        await sim.add_member(name)
        sim.link(name).lag_s = 0.04  # widens the time between a commit and its record
    client = await sim.add_client("client")
    customers = asyncio.gather(*(customer(client, str(number), sim.random(str(number))) for number in range(RUNS)))
    until = sim.now + 20
    while sim.now < until:
        await asyncio.sleep(draw.uniform(0.3, 3))
        member, fault = draw.choice(sim.members), draw.choice(["crash", "crash", "leave", "pause", "lose", "all"])
        if fault == "pause":
            member.pause(seconds := draw.uniform(0.5, 4))
            await asyncio.sleep(seconds)
        elif fault == "lose":
            member.link.loss = 0.3
            await asyncio.sleep(2)
            member.link.loss = 0.0
        else:
            stopped = list(sim.members) if fault == "all" else [member]
            for one in stopped:
                await one.leave() if fault == "leave" else one.crash()
            for one in stopped:
                await sim.add_member(one.name)
    await asyncio.wait_for(customers, 900)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", range(4))
def test_commits_apply_once_and_replays_agree(seed: int) -> None:
    global carriers
    carriers = Carriers(seed)

    Simulation(Stage(kinds=lambda sim: [Ledger, Order], extensions=lambda sim: [Reminders()]), seed=seed).run(scenario)
