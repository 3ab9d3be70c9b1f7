"""The examples' pages in a real browser: each change reaches the other browsers, including those on another server."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.web_server import WebServer
from tests.support.browser import CHROMIUM, Page, a_page
from tests.support.waiting import until

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(240),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed: apt-get install chromium"),
]

BOOKING = Path(__file__).parents[3] / "examples" / "booking"


@pytest.fixture
async def urls() -> AsyncIterator[list[str]]:
    """Two servers of one booking service."""
    async with EmbeddedRedis() as redis:
        servers = [WebServer(BOOKING, "booking:app", BOOKING_REDIS=redis.url) for _ in range(2)]
        try:
            for server in servers:
                await server.listens()
            yield [server.url for server in servers]
        finally:
            for server in servers:
                server.end()


async def seat_is(page: Page, seat: str, status: str) -> None:
    """Wait until the page shows a seat as free, held or sold."""

    async def is_shown() -> bool:
        return await page.evaluate(f"document.getElementById('{seat}')?.dataset.status") == status

    await until(is_shown, 60.0)


async def test_taken_seat_shows_on_other_server(urls: list[str]):
    async with a_page() as ada, a_page() as bob:
        for page, url in ((ada, urls[0]), (bob, urls[1])):
            await page.open(f"{url}/concerts/jazz")
            await seat_is(page, "A1", "free")

        await ada.evaluate("document.getElementById('A1').click()")
        await seat_is(bob, "A1", "held")
        await ada.shows("A1 is held for you.")
        await ada.evaluate("document.getElementById('A1').click()")
        await seat_is(bob, "A1", "sold")

        await bob.evaluate("document.getElementById('A1').click()")
        await bob.shows("taken")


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
    async with TestServer(application) as proxy, a_page() as page:
        await page.open(str(proxy.make_url("/concerts/jazz")))

        await seat_is(page, "A1", "free")
        await page.evaluate("document.getElementById('A1').click()")
        await page.shows("try again")

    assert not answers
