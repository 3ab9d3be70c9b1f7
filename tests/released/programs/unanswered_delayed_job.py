"""A method stores a delayed job outside a transaction, and the reply is lost. The call fails, and the job runs."""

import asyncio

from dbgrains import Grain, Reminders, State, idempotent
from tests.released.programs._one_member import outcome_of, simulate

sent = []


class Mailer(Grain):
    async def send(self, text: str) -> None:
        sent.append(text)


class Shop(Grain):
    orders = State(int, default=0)

    @idempotent
    async def announce(self, text: str) -> str:
        await self.outbox.options(key=text).call_later(10, self.context.grain(Mailer, "one").send, text)
        return "stored"


async def scenario(sim, member):
    async def main():
        shop, link = member.cluster.grain(Shop, "one"), sim.link("host")
        print(await shop.announce("first"))
        for seconds in (0.5, 2, 4):
            link.deaf_to.update(("set reminder", "add reminder"))
            asyncio.get_running_loop().call_later(seconds, link.heal)
            print(seconds, await outcome_of(shop.announce(str(seconds))))
            await asyncio.sleep(30)
        print(sent)

    await member.process.run(main())


simulate(scenario, Shop, Mailer, extensions=lambda _: [Reminders()])
