"""The examples' pages in a real browser: each change reaches the other browsers, including those on another server."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer
from playwright.async_api import Locator, Page, expect

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.web_server import WebServer
from tests.support.browser import browser_page, needs_chromium

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(240),
    needs_chromium,
]

BOOKING = Path(__file__).parents[3] / "examples" / "booking"


@pytest.fixture
async def urls() -> AsyncIterator[list[str]]:
    """Two servers of one booking service."""
    async with EmbeddedRedis() as redis:
        servers = [WebServer(BOOKING, "booking:app", DBGRAINS_REDIS=redis.url) for _ in range(2)]
        try:
            for server in servers:
                await server.listens()
            yield [server.url for server in servers]
        finally:
            for server in servers:
                server.end()


def seat(page: Page, status: str) -> Locator:
    return page.get_by_role("button", name=f"A1, {status}")


async def test_taken_seat_shows_on_other_server(urls: list[str]):
    async with browser_page(requests_may_fail=True) as ada, browser_page(requests_may_fail=True) as bob:
        for page, url in ((ada, urls[0]), (bob, urls[1])):
            await page.goto(f"{url}/concerts/jazz")
            await expect(seat(page, "free")).to_be_visible()

        await seat(ada, "free").click()
        await expect(seat(bob, "held")).to_be_visible()
        await expect(ada.get_by_role("status")).to_contain_text("A1 is held for you.")
        await seat(ada, "held").click()
        await expect(seat(bob, "sold")).to_be_visible()

        await seat(bob, "sold").click()
        await expect(bob.get_by_role("status")).to_contain_text("taken")


async def test_page_tolerates_proxy_errors():
    answers = [502, 502]

    async def events(_: web.Request) -> web.Response:
        if answers:
            return web.Response(status=answers.pop())
        return web.Response(text='data: {"A1": "free"}\n\n', content_type="text/event-stream")

    async def page_of_concert(_: web.Request) -> web.FileResponse:
        return web.FileResponse(BOOKING / "page.html")

    application = web.Application()
    application.add_routes([web.get("/concerts/jazz", page_of_concert), web.get("/concerts/jazz/events", events)])
    async with TestServer(application) as proxy, browser_page(requests_may_fail=True) as page:
        await page.goto(str(proxy.make_url("/concerts/jazz")))

        await seat(page, "free").click()
        await expect(page.get_by_role("status")).to_contain_text("try again")

    assert not answers
