"""The database refuses connections for a second, just before a commit. Each method runs once."""

import asyncio

from dbgrains import Grain, State, idempotent
from tests.released.programs._one_member import outcome_of, simulate

sent = []
before_commit = []
app = {}


class Mailer(Grain):
    async def send(self, text: str) -> None:
        sent.append(text)


class Meter(Grain, transactional=True):
    total = State(int, default=0)

    async def on_started(self) -> None:
        self.pending = [5, 7]

    async def add(self, amount: int) -> int:
        self.total.value += amount
        while before_commit:
            before_commit.pop()()
        return self.total.value

    @idempotent
    async def flush(self) -> int:
        batch, self.pending = self.pending, []
        return await self.add(sum(batch))

    async def send_code(self) -> int:
        sent.append("code")
        return await self.add(1)

    async def announce(self) -> int:
        await app["cluster"].grain(Mailer, "one").send("announcement")
        return await self.add(1)


async def scenario(sim, member):
    def refuse():
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(1, sim.primary.resume)

    async def main():
        app["cluster"] = member.cluster
        for name in ("flush", "send_code", "announce"):
            before_commit.append(refuse)
            meter = member.cluster.grain(Meter, name, idempotency_key=None if name == "flush" else "one")
            print(name, await outcome_of(getattr(meter, name)()))
            await asyncio.sleep(10)
        print(sent)

    await member.process.run(main())


simulate(scenario, Meter, Mailer)
