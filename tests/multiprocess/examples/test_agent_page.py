"""The page of the agent example in a real browser."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.support.web_server import WebServer
from tests.support.browser import CHROMIUM, Page, a_page
from tests.support.waiting import until

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(240),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed: apt-get install chromium"),
]

EXAMPLE = Path(__file__).parents[3] / "examples" / "agent"
QUESTION = f"<img src=x onerror=alert(1)> <b>Fly</b> me to Lisbon {'w' * 200}"
BOOKED = [
    QUESTION,
    "Let me look for flights to Lisbon.",
    "Found flight DB 204 to Lisbon, Friday 09:15",
    "There is a direct flight to Lisbon on Friday morning, and it has seats left. Shall I book it?",
    "Booked flight DB 204 to Lisbon",
    "You are booked. Enjoy Lisbon!",
    "Cost: 5 credits",
]


async def ask(page: Page, url: str) -> None:
    await page.open(url)
    await page.shows("100 credits", 60)
    await page.evaluate(f"document.querySelector('input').value = {json.dumps(QUESTION)}")
    await page.evaluate("document.querySelector('form button').click()")
    await page.shows("There is a direct")


async def approve(page: Page) -> None:
    await page.shows("Allow book_flight(Lisbon)?", 90)
    await page.evaluate("document.querySelector('.approval button').click()")
    await page.shows("95 credits")
    await until(lambda: page.evaluate("!!document.querySelector('.bill')"))


async def blocks(page: Page) -> list[str]:
    return await page.evaluate("[...document.querySelector('main').children].map((one) => one.textContent)")


async def test_page_resumes_on_reload_and_fits_phone():
    server = WebServer(EXAMPLE, "agent_web:app")
    try:
        await server.listens()
        async with a_page() as page:
            await page.looks_like(320, 700, phone=True)
            await ask(page, server.url)
            await page.call("Page.reload")
            await approve(page)

            assert await blocks(page) == BOOKED
            assert (
                await page.evaluate("[...document.querySelectorAll('html, main')].map((one) => one.scrollWidth)")
                == [320] * 2
            )
            assert not page.errors
    finally:
        server.end()


async def test_page_resumes_after_server_crash():
    async with EmbeddedRedis() as redis, a_page() as page:
        port = free_port()
        server = WebServer(EXAMPLE, "agent_web:app", port, AGENT_REDIS=redis.url)
        try:
            await server.listens()
            await ask(page, server.url)
            server.end()
            await page.shows("Reconnecting")
            server = WebServer(EXAMPLE, "agent_web:app", port, AGENT_REDIS=redis.url)
            await approve(page)

            assert await blocks(page) == BOOKED
            assert "Reconnecting" not in await page.text()
        finally:
            server.end()
