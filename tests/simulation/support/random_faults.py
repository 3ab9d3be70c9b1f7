"""One random fault at a time, injected while a scenario runs. `Nemesis` has schedules of them."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random

from dbgrains.testing.simulation.simulation import Simulation


async def strike(sim: Simulation, draw: Random, faults: Sequence[str]) -> None:
    """Let one of `faults` happen to any member, or to the database. A member that has ended is replaced."""
    member = draw.choice(sim.members)
    match draw.choice(faults):
        case "crash":
            member.crash()
            await sim.add_member(member.name)
        case "pause":
            member.pause(draw.uniform(0.5, 5))
        case "leave":
            await member.leave()
            await sim.add_member(member.name)
        case "stall":
            sim.primary.stall()
            await sim.sleep(draw.uniform(0.5, 5))
            sim.primary.resume()
        case "restart":
            before = sim.primary.snapshot()
            await sim.sleep(draw.uniform(0.1, 2))
            sim.primary.restart(lose_after=before)
        case "lost replies":
            member.link.deaf_to = {"write", "set reminder", "change reminders"}
            await sim.sleep(draw.uniform(0.5, 3))
            member.link.heal()
        case "lost writes":
            member.link.losing = {"write"}
            await sim.sleep(draw.uniform(0.5, 3))
            member.link.heal()
        case "outage":
            sim.primary.is_refusing = True
            await sim.sleep(draw.uniform(0.1, 3))
            sim.primary.resume()
        case "reset":
            sim.network.break_streams(member.name)
        case other:
            raise ValueError(f"no fault is called {other!r}")
