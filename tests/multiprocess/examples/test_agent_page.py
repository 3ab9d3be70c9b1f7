"""The page of the agent example in a real browser."""

from pathlib import Path

import pytest
from playwright.async_api import Page, expect

from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.support.web_server import WebServer
from tests.support.browser import PHONE, PHONE_WIDTH, browser_page, needs_chromium

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(240),
    needs_chromium,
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
    await page.goto(url)
    await expect(page.get_by_text("100 credits")).to_be_visible()
    await page.get_by_label("Message").fill(QUESTION)
    await page.get_by_role("button", name="Send").click()
    await expect(page.get_by_text("There is a direct")).to_be_visible()


async def approve(page: Page) -> None:
    approval = page.locator(".approval", has_text="Allow book_flight(Lisbon)?")
    await approval.get_by_role("button", name="Approve").click(timeout=90_000)
    await expect(page.get_by_text("95 credits")).to_be_visible()


async def test_page_resumes_on_reload_and_fits_phone():
    server = WebServer(EXAMPLE, "agent_web:app")
    try:
        await server.listens()
        async with browser_page(**PHONE) as page:
            await ask(page, server.url)
            await page.reload()
            await approve(page)

            await expect(page.locator("main > div")).to_have_text(BOOKED)
            await expect(page.locator("html")).to_have_js_property("scrollWidth", PHONE_WIDTH)
            await expect(page.get_by_role("log")).to_have_js_property("scrollWidth", PHONE_WIDTH)
    finally:
        server.end()


async def test_page_resumes_after_server_crash():
    async with EmbeddedRedis() as redis, browser_page(requests_may_fail=True) as page:
        port = free_port()
        server = WebServer(EXAMPLE, "agent_web:app", port, DBGRAINS_REDIS=redis.url)
        try:
            await server.listens()
            await ask(page, server.url)
            server.end()
            await expect(page.get_by_text("Reconnecting")).to_be_visible()
            server = WebServer(EXAMPLE, "agent_web:app", port, DBGRAINS_REDIS=redis.url)
            await approve(page)

            await expect(page.locator("main > div")).to_have_text(BOOKED)
            await expect(page.get_by_text("Reconnecting")).to_be_hidden()
        finally:
            server.end()
