"""Runs enter a limit in order if their service has restarted before a slot is free."""

import asyncio

from dbgrains.testing import virtual_clock
from tests.released.programs._mail import Newsletter, Order, mail_services, sent, start


async def main():
    async with mail_services() as (fixture, shop):
        holder = await start(shop, Order, "slow")
        marketing = await fixture.add_member([Newsletter])
        await start(shop, Newsletter, "news")
        await fixture.leave(marketing)
        await start(shop, Order, "receipt")
        await fixture.add_member([Newsletter])
        await fixture.agreed()
        await holder.signal("delivered")
        await asyncio.sleep(20)
        print(sent)


virtual_clock.run(main())
