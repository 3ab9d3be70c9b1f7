"""One random fault at a time, injected while a scenario runs. `Nemesis` has schedules of them."""

import asyncio
from collections.abc import Sequence
from random import Random

from dbgrains import DbgrainsError, GrainError, StorageUnavailableError
from dbgrains.testing.simulation.simulation import Simulation

RECOVERY_S = 200


async def strike(sim: Simulation, draw: Random, faults: Sequence[str]) -> None:
    """Let one of `faults` happen to any member, or to the database. A member that has ended is replaced."""
    member = draw.choice(sim.members)
    match draw.choice(faults):
        case "crash":
            member.crash()
            await _restart(sim, member.name)
        case "pause":
            member.pause(draw.uniform(0.5, 5))
        case "leave":
            await member.leave()
            await _restart(sim, member.name)
        case "stall":
            sim.primary.stall()
            await sim.sleep(draw.uniform(0.5, 5))
            sim.primary.resume()
        case "restart" | "restart with downtime" as restart:
            before = sim.primary.snapshot()
            await sim.sleep(draw.uniform(0.1, 2))
            if restart == "restart with downtime":
                sim.primary.is_refusing = True
                await sim.sleep(0.05)
            sim.primary.restart(lose_after=before)
            sim.primary.resume()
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


async def _restart(sim: Simulation, name: str) -> None:
    """Like a supervisor, start once more if a lossy link to the database has failed the start."""
    member = sim.make_member(name)
    try:
        await member.process.run(member.cluster.start_member())
    except StorageUnavailableError:
        member.crash()  # its process exits
        await sim.add_member(name)


async def insist(call):
    """Retry `call` through outages. A signal may arrive after its run has finished, and a retry may be rejected."""
    async with asyncio.timeout(RECOVERY_S):
        while True:
            try:
                return await call()
            except DbgrainsError as error:
                if isinstance(error, GrainError) and error.code in ("run_ended", "run_not_retryable"):
                    return None
            await asyncio.sleep(0.5)
