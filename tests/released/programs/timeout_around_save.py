"""An `@idempotent` method limits its save to a second, and the database refuses connections for two."""

import asyncio

from dbgrains import Grain, State, StorageUnavailableError, idempotent
from tests.released.programs._one_member import outcome_of, simulate


class Profile(Grain):
    name = State(str, default="")

    @idempotent
    async def rename(self, name: str) -> str:
        try:
            async with asyncio.timeout(1):
                await self.name.save(name)
        except (StorageUnavailableError, TimeoutError):
            return "try later"
        return name


async def scenario(sim, member):
    async def main():
        profile = member.cluster.grain(Profile, "ada")
        await profile.rename("Ada")
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(2, sim.primary.resume)
        print(await outcome_of(profile.rename("Ada King")))
        await asyncio.sleep(10)
        print(await outcome_of(profile.rename("Ada Lovelace")))

    await member.process.run(main())


simulate(scenario, Profile)
