"""The dashboard's long lists in a real browser: their counts are true, and every row can be reached."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from dbgrains import Cluster, Grain, NonRetryableError, State, Topics
from dbgrains.management.client.reminders import read_reminders
from tests.multiprocess.asgi.dashboard_server import served
from tests.support.browser import browser_page, needs_chromium
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120), needs_chromium]


class Mailer(Grain):
    async def send(self) -> None:
        raise NonRetryableError("<b>no such address</b>")

    async def resend(self) -> None:
        raise ConnectionError("the server is down")

    async def on_receive(self, message: int) -> None:
        await asyncio.sleep(0.3)


class Customer(Grain, listed=True, transactional=True):
    name = State(str, default="")


async def test_all_failed_jobs_are_counted_and_reachable():
    cluster = Cluster("shop", kinds=[Mailer])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        for number in range(151):
            await cluster.outbox.call(cluster.grain(Mailer, f"m{number}@example.com").send)
        await cluster.outbox.call(cluster.grain(Mailer, "late@example.com").resend)

        async def have_failed():
            failed, pending = [await read_reminders(cluster, "", 0, failed=one) for one in (True, False)]
            return len(failed) == 151 and pending[0].error

        await until(have_failed, timeout=60)
        main, failures = page.get_by_role("main"), page.get_by_text("<b>no such address</b>")
        await page.goto(url)
        await page.get_by_role("link", name="151 jobs or reminders have failed").click()

        await expect(main.get_by_role("row").nth(1)).to_contain_text("mailer/m150@example.com.send")
        await expect(main.get_by_role("row", name="late@example.com.resend").first).to_contain_text("next try")
        await page.get_by_role("button", name="Show more").click()
        await expect(main).to_contain_text("Showing the newest 100 of 151.")
        await page.get_by_role("button", name="Load more").click()
        await expect(failures).to_have_count(151)

        oldest = page.get_by_role("link", name="mailer/m0@example.com")
        await oldest.click()
        await expect(page.get_by_role("heading", name="Failed and late jobs")).to_be_visible()
        await expect(failures).to_have_count(1)
        await page.go_back()
        await expect(failures).to_have_count(151)
        await expect(oldest).to_be_in_viewport()

        await page.get_by_label("Filter").fill("M7@")
        await expect(failures).to_have_count(1)
        command = "dbgrains reminders --retry-failed --containing {} --cluster shop"
        await expect(page.get_by_label("Command")).to_have_text(command.format("M7@"))
        await page.get_by_label("Filter").fill("<B>no such")
        await expect(page.get_by_label("Command")).to_have_text(command.format("'<B>no such'"))


async def test_every_topic_is_reachable_and_its_lag_falls():
    cluster = Cluster("shop", kinds=[Mailer, Customer], extensions=[Topics(keep={"slow": 3600})])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        for number in range(120):
            await cluster.publisher().publish(f"room/{number}", 0)
        await cluster.subscribe("slow", cluster.grain(Mailer, "ada@example.com"), guarantee="at_least_once")
        await cluster.publisher().publish_batch("slow", range(280))
        main, falling = page.get_by_role("main"), re.compile(r"^(27\d|2[0-6]\d|1\d\d)$")
        await page.goto(f"{url}#/extensions")

        await expect(main.get_by_role("row", name=re.compile(r"^slow")).get_by_role("cell").nth(2)).to_have_text(
            falling
        )
        await expect(main.get_by_role("row", name=re.compile(r"^lag")).get_by_role("cell").nth(1)).to_have_text(falling)
        await page.get_by_role("button", name="Show more").click()
        await expect(main).to_contain_text("Showing 100 of 121 active topics")
        await page.get_by_label("Filter topics").fill("Room/119")
        await page.get_by_role("link", name="room/119").click()
        await expect(main).to_contain_text("Subscribers: 0")
        await page.goto(f"{url}#/topic/slow")
        await expect(main.get_by_role("row", name="ada@example.com").get_by_role("cell").nth(1)).to_have_text(falling)

        await page.goto(f"{url}#/topic/slow?find=ADA@")
        await expect(main.get_by_role("row", name="ada@example.com")).to_be_visible()
        await page.goto(f"{url}#/kinds?find=MAILER")
        await expect(main.get_by_role("row", name="mailer.on_receive")).to_be_visible()
        await expect(main.get_by_role("row", name="customer")).to_be_hidden()

        await page.get_by_role("link", name="Kinds").click()
        await expect(main.get_by_role("row", name="customer")).to_be_visible()
        await expect(main.get_by_role("row", name="mailer.on_receive")).to_be_visible()
        await expect(main.locator("section", has_text="Slowest grains")).to_contain_text("mailer/ada@example.com")
        await expect(main.get_by_role("table").first.get_by_role("link")).to_have_text(["customer"])
        await cluster.unsubscribe("slow", cluster.grain(Mailer, "ada@example.com"))
