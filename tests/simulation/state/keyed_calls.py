"""Sends keyed transactions through random faults, and checks that each is applied once and that its caller learns so.

A seed draws each order's way of calling, method body and timeout. Callers follow the manual's `should_retry` for as
long as a retry ends within the key's retention. A first call may outlast the retention, and so may a blackout.
"""

import asyncio
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from random import Random

from dbgrains import Reminders, __version__
from dbgrains.config import GossipConfig
from dbgrains.testing.simulation.simulation import Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support import tills
from tests.simulation.support.campaign import Block, campaign, measured
from tests.simulation.support.random_faults import insist, strike

FAULTS = ("crash", "leave", "pause", "stall", "outage", "reset", "lost replies", "lost replies", "lost writes")
ORDERS = 10
ORDERS_S = 1.0
RETENTION_S = 10
RECOVERY_S = 3
TIMEOUT_S = 2
BLACKOUT_S = 1.5 * RETENTION_S
JOBS_S = 200


@dataclass
class Order:
    """One logical call, and what its caller has seen."""

    name: str
    way: str
    first_timeout_s: float
    last_sent_at: float = 0.0
    result: int | None = None
    error: tills.CallFailedError | None = None

    async def place(self, sim: Simulation, cluster, delay_s: float) -> None:
        await asyncio.sleep(delay_s)
        expiry, timeout_s, pause_s = sim.now + RETENTION_S, self.first_timeout_s, 0.2
        while sim.now + TIMEOUT_S < expiry:
            self.last_sent_at = sim.now
            try:
                self.result, self.error = await tills.sell(self.way, cluster, self.name, timeout_s), None
                return
            except tills.CallFailedError as error:
                self.error = error
                if not error.should_retry:
                    return
            await asyncio.sleep(pause_s)
            timeout_s, pause_s = TIMEOUT_S, min(3 * pause_s, 2)

    def violations(self, sales: list[tuple[int, str]], shipped: list[str], healthy_at: float) -> Iterator[str]:
        positions = [position for position, name in sales if name == self.name]
        is_unsure = self.error is not None and self.error.should_retry
        found = {
            "applied twice": len(positions) > 1,
            "wrong result": self.error is None and self.result not in (positions or [tills.REFUSED]),
            "failed but applied": positions and self.error is not None and not is_unsure,
            "stored result hidden": positions and is_unsure and self.last_sent_at > healthy_at,
            "job lost or repeated": self.name.startswith("job") and shipped.count(self.name) != len(positions),
        }
        return (f"{kind}: {self}, sold at {positions}" for kind, is_found in found.items() if is_found)


async def black_out(sim: Simulation) -> None:
    """Crash all members, and start a successor after the retention."""
    for member in list(sim.members):
        member.crash()
    await sim.sleep(BLACKOUT_S)
    await sim.add_member("successor")


async def strike_once_or_twice(sim: Simulation, draw: Random) -> None:
    for _ in range(draw.randint(1, 2)):
        await strike(sim, draw, FAULTS)
        await sim.until(lambda: all(member.is_running for member in sim.members))


async def shipments(cluster, sales: list[tuple[int, str]]) -> list[str]:
    """Wait for the jobs of these sales, and return the orders that were shipped."""
    for _ in range(JOBS_S // 2):
        shipped = await insist(cluster.grain(tills.Warehouse, "main").read)
        if all(name in shipped for _, name in sales if name.startswith("job")):
            break
        await asyncio.sleep(2)
    return shipped


async def scenario(ways: Sequence[str], sim: Simulation) -> tuple[int, list[str]]:
    sim.timeline.on_round = lambda _: None  # saves the time to record activations, which no check here reads
    await sim.open_database()
    for name in "ab":
        await sim.add_member(name)
        sim.link(name).lag_s = 0.04  # widens the time between a commit and its reply
    client, draw = await sim.add_client("client"), sim.random("orders")
    orders = [
        Order(f"{draw.choice(tills.BODIES)}-{number}", draw.choice(ways), draw.choice([0.1, TIMEOUT_S, 2 * BLACKOUT_S]))
        for number in range(ORDERS)
    ]
    run, cluster = client.process.run, client.cluster
    callers = asyncio.gather(*(run(order.place(sim, cluster, draw.uniform(0, ORDERS_S))) for order in orders))
    await sim.sleep(draw.uniform(0, ORDERS_S))
    await (black_out(sim) if draw.random() < 0.15 else strike_once_or_twice(sim, draw))
    healthy_at = sim.now + RECOVERY_S
    await callers
    sales = await run(insist(partial(tills.sales, cluster)))
    shipped = await run(shipments(cluster, sales))
    violations = [found for order in orders for found in order.violations(sales, shipped, healthy_at)]
    return sum(order.error is None for order in orders), violations


def simulate(seed: int, ways: Sequence[str] = tuple(tills.WAYS)) -> tuple[int, list[str]]:
    """Returns the number of orders that got a result, and the violations."""
    config = replace(simulated_config(), idempotency_ttl_s=RETENTION_S, gossip=GossipConfig(interval_s=1.0))
    options = {} if __version__ == "0.4.0" else {"keep_keys": RETENTION_S}  # 0.4.0 defaults to idempotency_ttl_s
    proto_till = tills.generated.TillActor.kind(tills.ProtoTill, **options)
    kinds = [tills.Till.kind(**options), proto_till, tills.Warehouse.kind(**options)]
    stage = Stage(kinds=lambda _: kinds, extensions=lambda _: [Reminders()], config=config)
    with quiet():
        return Simulation(stage, seed=seed).run(partial(scenario, ways))


def run_block(seeds: range) -> Block:
    def run(seed: int, block: Block) -> None:
        answered, violations = simulate(seed)
        block.answered += answered
        block.failures += [f"--- seed {seed}\n{violation}" for violation in violations[:1]]

    return measured(seeds, run)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.state.keyed_calls", description=__doc__, seeds=2000))
