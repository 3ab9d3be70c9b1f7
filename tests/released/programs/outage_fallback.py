"""A method with a turn timeout outlasts a longer outage. One that catches the errors of its saves still falls back."""

import asyncio

from dbgrains import Grain, State, StorageUnavailableError, idempotent
from tests.released.programs._one_member import outcome_of, simulate


class Profile(Grain):
    name = State(str, default="")

    @idempotent
    async def rename(self, name: str) -> str:
        await self.name.save(name)
        return name

    @idempotent
    async def try_to_rename(self, name: str) -> str:
        for _ in range(3):
            try:
                return await self.rename(name)
            except StorageUnavailableError:
                await asyncio.sleep(0.1)
        return "try later"


async def scenario(sim, member):
    async def main():
        profile = member.cluster.grain(Profile, "ada")
        await profile.rename("Ada")
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(3, sim.primary.resume)
        print(await outcome_of(profile.rename("Ada King")))

        await asyncio.sleep(10)
        sim.primary.is_refusing = True
        print(await outcome_of(profile.try_to_rename("Ada Lovelace")))
        sim.primary.resume()

    await member.process.run(main())


simulate(scenario, Profile.kind(turn_timeout_s=2))
