"""Plain and keyed calls of a `@group_commit` method alternate. They keep their order, and still share writes."""

import asyncio

from dbgrains import Grain, State, group_commit
from tests.released.programs._one_member import outcome_of, simulate


class Counter(Grain, transactional=True):
    total = State(int, default=0)

    @group_commit
    async def add(self) -> int:
        self.total.value += 1
        return self.total.value


async def scenario(sim, member):
    def add(name, number, every):
        key = str(number) if number % every == every - 1 else None
        return outcome_of(member.cluster.grain(Counter, name, idempotency_key=key).add())

    async def main():
        calls = sim.link("host").calls
        for every in (2, 10, 1000):
            await member.cluster.grain(Counter, every).add()
            calls.clear()
            totals = await asyncio.gather(*(add(every, number, every) for number in range(200)))
            writes = sum(verb == "write" for _, verb in calls)
            print(every, "in order:", totals == list(range(2, 202)), "at most ten writes:", writes <= 10)
        await member.cluster.grain(Counter, "o").add()
        sim.primary.is_refusing = True
        asyncio.get_running_loop().call_later(1, sim.primary.resume)
        print(await asyncio.gather(*(add("o", number, 2) for number in range(6))))

    await member.process.run(main())


simulate(scenario, Counter)
