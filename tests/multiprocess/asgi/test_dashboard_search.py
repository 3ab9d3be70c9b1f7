"""The dashboard's search box in a real browser."""

import asyncio
import re

import pytest
from playwright.async_api import expect

from dbgrains import Cluster, Grain, State, workflow
from dbgrains.asgi.dashboard_search import RUNS_SHOWN
from tests.multiprocess.asgi.dashboard_server import served
from tests.support.browser import browser_page, needs_chromium

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120), needs_chromium]


class Order(Grain):
    async def touch(self) -> None: ...

    @workflow
    async def approve(self) -> None:
        await workflow.wait("approval", str)


async def search(page, text):
    await page.get_by_role("searchbox").fill(text)
    await page.keyboard.press("Enter")


async def test_search_finds_runs_by_identity_and_id():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        approve = cluster.grain(Order, "7").approve
        run = await approve.start()
        await cluster.grain(Order, "7/1").approve.start()
        links = page.get_by_role("link", name="order.approve/")
        await page.goto(url)

        await search(page, "7")
        await expect(page.get_by_role("cell")).to_have_text(["order/7", "has workflow runs", run.id, "waiting"])

        await search(page, run.id)
        await expect(page.locator(".timeline")).to_contain_text("approval")
        await page.go_back()
        await expect(page.get_by_role("heading", name="Which 7?")).to_be_visible()

        await page.get_by_role("link", name="order/7").click()
        await expect(page.get_by_label("Diagnosis")).to_be_visible()
        await expect(links).to_have_attribute("href", re.compile(r"^#/run/"))
        await expect(page.get_by_text("There are more runs")).to_be_hidden()

        for _ in range(RUNS_SHOWN):
            await approve.start()
        await expect(page.get_by_text("There are more runs")).to_be_visible()
        await expect(links).to_have_count(RUNS_SHOWN)
        await page.get_by_role("link", name="order.approve", exact=True).click()
        await expect(links).to_have_count(RUNS_SHOWN + 1)


async def test_search_finds_identities_with_slash():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        await page.goto(url)
        for identity in ("a/b", "<b>x</b>", "/50%"):
            await cluster.grain(Order, identity).touch()

            await search(page, identity)

            await expect(page.get_by_role("cell")).to_have_text([f"order/{identity}", "active"])


async def test_search_offers_both_readings_of_a_name():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        await cluster.grain(Order, "order/7").touch()
        await page.goto(url)

        await search(page, "order/7")

        unused = "not active, no stored state"
        await expect(page.get_by_role("cell")).to_have_text(["order/7", unused, "order/order/7", "active"])


async def test_slow_search_shows_loading_hint():
    may_respond = asyncio.Event()

    async def delay(route):
        await may_respond.wait()
        await route.continue_()

    async with served({}) as url, browser_page() as page:
        await page.route(re.compile(r"/api/search"), delay)
        await page.goto(url)
        await expect(page.get_by_text("as of")).to_be_visible()

        await search(page, "7")
        await expect(page.get_by_text("Loading")).to_be_visible()

        may_respond.set()
        await expect(page.get_by_text("not active, no stored state")).to_be_visible()
        await expect(page.get_by_text("Loading")).to_be_hidden()


async def test_search_ignores_spaces_unless_an_identity_has_them():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        for identity in (" pad ", "ada"):
            await cluster.grain(Order, identity).touch()
        await page.goto(url)

        for typed, identity in ((" pad ", " pad "), (" ada ", "ada")):
            await search(page, typed)
            await expect(page.get_by_role("cell")).to_have_text([f"order/{identity}", "active"])
        for typed, name in (("order/ pad ", "order/ pad "), ("order/ada ", "order/ada")):
            await search(page, typed)
            await expect(page.locator("#heading")).to_have_attribute("title", name)


async def test_large_integer_in_state_is_a_number():
    class Meter(Grain, transactional=True):
        reading = State(int, default=9223372036854775708)

        async def touch(self) -> None: ...

    cluster = Cluster("shop", kinds=[Meter])
    async with served({}, cluster=cluster, states=True) as url, browser_page() as page:
        await cluster.grain(Meter, "7").touch()
        await page.goto(f"{url}#/grain/meter/7")

        await expect(page.get_by_label("State reading")).to_have_text("9223372036854775708")
