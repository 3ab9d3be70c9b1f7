"""A method stores a job outside a transaction, and the database's reply is lost. The job runs once."""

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
        await self.outbox.options(key=text).call(self.context.grain(Mailer, "one").send, text)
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
