"""Retakes the screenshots in docs/images from a real cluster: python -m tests.long.screenshots

It takes six minutes, because the dashboard's plots cover five.
"""

import asyncio
import math
import random
import time
from contextlib import AsyncExitStack, suppress
from pathlib import Path

from dbgrains import RequestError
from dbgrains.asgi import dashboard, gateway
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import RedisServer
from tests.long.screenshots.shop import Account, Cart, Mailer, Order, shop
from tests.support.browser import browser_page
from tests.unit.asgi.server import a_server

IMAGES = Path(__file__).parents[3] / "docs" / "images"
WIDTH = 1100
NODES = ("web-1", "web-2", "web-3", "web-4")


async def capture(page, name, last):
    """Save the page down to the element `last`."""
    await page.mouse.move(0, 0)
    box = await last.bounding_box()
    clip = {"x": 0, "y": 0, "width": WIDTH, "height": box["y"] + box["height"] + 16}
    await page.screenshot(path=IMAGES / f"{name}.png", clip=clip)


async def gateway_page(page, url):
    await page.goto(f"{url}/")
    method = page.get_by_role("group").filter(has_text="/add")
    await method.locator("summary").click()
    await method.get_by_label("Identity of the grain").fill("ada")
    await method.get_by_label("Arguments").fill('{"sku": "tea", "count": 2}')
    await method.get_by_role("button", name="Call").click()
    await method.get_by_text("200 OK").wait_for()
    await capture(page, "gateway", page.get_by_role("group").last)


async def run_page(page, url, client):
    run = await client.grain(Order, "17").fulfil.options(key="checkout").start()
    await asyncio.sleep(3)
    await run.signal("approval", "grace")
    await page.goto(f"{url}/#/run/{run.id}")
    await page.get_by_text("delivered").first.wait_for()
    await asyncio.sleep(3)
    await capture(page, "workflow", page.get_by_role("main"))


async def cluster_page(page, url, client, members):
    """A newsletter causes a backlog. Later a member crashes, and a grain gets stuck."""
    tasks = [asyncio.create_task(customer(client, random.Random(seed))) for seed in range(30)]
    await page.goto(f"{url}/#/")
    await asyncio.sleep(60)
    for number in range(400):
        await client.outbox.call(client.grain(Mailer, str(number)).send)
    await asyncio.sleep(120)
    for name in ("bob", "eve"):
        await client.outbox.call(client.grain(Account, name).renew)
    await asyncio.sleep(60)
    members[-1].kill()
    await asyncio.sleep(45)
    for number in ("18", "19"):
        tasks.append(asyncio.ensure_future(client.grain(Order, number, timeout=60).place()))
        await asyncio.sleep(9)
    await capture(page, "dashboard", page.get_by_role("table").filter(has_text="uptime"))
    for task in tasks:
        task.cancel()


async def customer(client, draw):
    while True:
        with suppress(RequestError):
            await client.grain(Cart, str(draw.randrange(400)), timeout=2).add("tea")
        await asyncio.sleep(draw.expovariate(1.4 + 0.2 * math.sin(time.monotonic() / 30)))


async def main():
    async with AsyncExitStack() as stack:
        enter = stack.enter_async_context
        redis = await enter(RedisServer())
        members = await asyncio.gather(
            *(MemberProcess.start(shop.__module__, redis.url, node, ready_timeout_s=120) for node in NODES)
        )
        for member in members:
            await enter(member)
            stack.callback(member.kill)  # a graceful shutdown would wait for the stuck grain
        client = await enter(shop(redis.url, "ops", client=True))
        await client.grain(Cart, "ada").add("milk")  # so that the latency in the picture is that of an active grain
        gateway_url = await enter(a_server(gateway(client, kinds=[Cart])))
        url = await enter(a_server(dashboard(client, login=lambda _: "ops", actions=True)))
        page = await enter(browser_page(viewport={"width": WIDTH, "height": 1200}))
        await gateway_page(page, gateway_url)
        await run_page(page, url, client)
        await cluster_page(page, url, client, members)


if __name__ == "__main__":
    asyncio.run(main())
