"""The only member crashes soon after the start of one awaited run, and before that of another."""

import asyncio

from dbgrains import Grain, workflow
from tests.released.programs._one_member import outcome_of, simulate


class Order(Grain):
    @workflow
    async def fulfil(self) -> str:
        return await asyncio.sleep(1, "shipped")


async def scenario(sim, member):
    web = await sim.add_client("web")
    await web.process.run(web.cluster.grain(Order, "first").fulfil())
    order = web.cluster.grain(Order, "17", timeout=2)
    confirmed = web.spawn(outcome_of(order.fulfil()))
    await sim.sleep(0.3)
    member.crash()
    unconfirmed = web.spawn(outcome_of(order.fulfil()))
    await sim.sleep(3)
    print("unconfirmed:", "failed" if unconfirmed.done() else "waiting")
    await sim.add_member("successor")
    await sim.until(confirmed.done)
    print("confirmed:", confirmed.result())


simulate(scenario, Order)
