"""Shared by the simulations of `workflow.limit`."""

import asyncio

from dbgrains.errors import DbgrainsError, GrainError


def stored_by_limits(sim):
    return [state for key, state in sim.shard().states.items() if key.startswith("dbgrains.limit/")]


async def insist(client, call):
    while True:
        try:
            return await client.process.run(call())
        except GrainError:
            raise
        except DbgrainsError:
            await asyncio.sleep(0.5)
