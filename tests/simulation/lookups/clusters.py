"""Randomized fault tests of whole clusters whose lookups store no records, on a registry with numbered lists.

`lookup_members` imitates the cluster around its lookup, which is fast. These tests run the real cluster.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final

from dbgrains import ClusterKind, DbgrainsError, Props
from dbgrains.model.placement import RoundRobinStrategy
from dbgrains.testing.simulation.checkers import Checker, Linearizable, Totals
from dbgrains.testing.simulation.history import COUNTER
from dbgrains.testing.simulation.ordered_membership import OrderedRegistry
from dbgrains.testing.simulation.simulation import SimulatedClient, Simulation, Stage
from dbgrains.testing.simulation.storm import Storm
from tests.simulation.support.lookup_registry import LOOKUPS
from tests.simulation.support.workload import MESSAGES, STAGE, Add, Read, Stored

COUNTERS: Final = tuple(f"c{number}" for number in range(6))
CROWD: Final = 40
"""Grains that are called all at once."""

FAULTS: Final = ("crash", "power", "pause", "rate", "isolate", "one way", "reset", "leave", "lossy", "pair", "alone")


def kinds(sim: Simulation) -> list[ClusterKind]:
    """Both kinds are counters; the `wandering` kind is placed round-robin."""
    props = Props.from_producer(lambda: Stored(sim))
    return [ClusterKind("counter", props), ClusterKind("wandering", props, member_strategy=RoundRobinStrategy())]


def load(sim: Simulation, client: SimulatedClient) -> Iterable[Coroutine[Any, Any, None]]:
    """Three callers of few grains, and one that calls many at a time."""
    return [*(_caller(sim, client, number) for number in range(3)), _crowd(sim, client)]


async def _caller(sim: Simulation, client: SimulatedClient, number: int) -> None:
    draw = sim.random(f"caller {number}")
    while True:
        await asyncio.sleep(draw.expovariate(6))
        takes_s = draw.choice((0.0, 0.0, 0.0, 0.02, 0.3))
        await _add(sim, client, "counter", draw.choice(COUNTERS), takes_s, leave=draw.random() < 0.08)


async def _crowd(sim: Simulation, client: SimulatedClient) -> None:
    draw = sim.random("crowd")
    while True:
        await asyncio.sleep(draw.expovariate(2))
        leave = draw.random() < 0.5
        await asyncio.gather(*(_add(sim, client, "wandering", f"w{n}", leave=leave) for n in range(CROWD)))


async def _add(
    sim: Simulation, client: SimulatedClient, kind: str, identity: str, takes_s: float = 0.0, *, leave: bool
) -> None:
    with suppress(DbgrainsError):
        message = Add(len(sim.history.calls) + 1, takes_s, leave=leave)
        await client.call(identity, kind, message, operation=("add", 1))


def probe(sim: Simulation, client: SimulatedClient) -> Iterable[Callable[[], Coroutine[Any, Any, Any]]]:
    """Every counter answers."""
    return [
        lambda identity=identity: client.call(  # type: ignore[misc]
            identity, "counter", Read(len(sim.history.calls) + 1), operation=("read",)
        )
        for identity in COUNTERS
    ]


def checks(sim: Simulation) -> Iterable[Checker]:
    """No acknowledged increment is lost, and counters are linearizable."""
    stored = {key.partition("/")[2]: row.value or 0 for key, row in sim.table.rows.items()}
    return [
        Totals(lambda call: call.operation == ("add", 1), int, stored),
        Linearizable(COUNTER, lambda call: call.operation if call.kind == "counter" else None),
    ]


def storm_of(seed: int) -> Storm:
    """Every third seed another lookup."""
    make = list(LOOKUPS.values())[seed % len(LOOKUPS)]
    stage = Stage(
        kinds=kinds, messages=MESSAGES, config=STAGE.config, registry=OrderedRegistry, lookup=lambda *_: make()
    )
    return Storm(stage=stage, load=load, probe=probe, checks=checks, storm_s=2.2, faults=FAULTS)
