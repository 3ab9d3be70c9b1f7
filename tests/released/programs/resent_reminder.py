"""A method sets a reminder that is due immediately, and the reply is lost. The reminder fires twice, but no more."""

import asyncio

from dbgrains import Grain, Reminders, State, idempotent
from tests.released.programs._one_member import outcome_of, simulate

sent = []


class Shop(Grain):
    orders = State(int, default=0)

    @idempotent
    async def announce(self, text: str) -> str:
        self.text = text
        await self.reminders.set("send", self.send, after=0)
        return "stored"

    async def send(self) -> None:
        sent.append(self.text)


async def scenario(sim, member):
    async def main():
        shop, link = member.cluster.grain(Shop, "one"), sim.link("host")
        print(await shop.announce("first"))
        await asyncio.sleep(1)
        for seconds in (0.5, 2, 4):
            link.deaf_to.update(("set reminder", "add reminder"))
            asyncio.get_running_loop().call_later(seconds, link.heal)
            print(seconds, await outcome_of(shop.announce(str(seconds))))
            await asyncio.sleep(30)
        print(sent)

    await member.process.run(main())


simulate(scenario, Shop, extensions=lambda _: [Reminders()])
