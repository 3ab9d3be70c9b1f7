"""The gateway's page in a real browser."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import pytest
from playwright.async_api import expect

from dbgrains import Cluster, Grain
from dbgrains.asgi import gateway
from tests.support.browser import PHONE, PHONE_WIDTH, browser_page, needs_chromium
from tests.support.waiting import until
from tests.unit.asgi.server import a_server

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120), needs_chromium]

LARGE = 1234567890123456789


@dataclass
class Booking:
    until: datetime | None
    span: tuple[time, timedelta]
    previous: Booking | None = None


class Desk(Grain):
    calls = 0
    streams = 0

    async def numbers(self, large: int = LARGE) -> dict[int, Any]:
        return {10: large, 2: 1.0, 3: ['<b>"a, {b}": \\', []]}

    async def book(self, at: datetime, guest: UUID, price: Decimal, booking: Booking) -> None: ...

    async def hand_over(self, successor_at_reception: Desk, shift: tuple[int, str] = (1, "early")) -> None: ...

    async def count(self) -> int:
        self.calls += 1
        return self.calls

    async def follow(self) -> AsyncIterator[str]:
        Desk.streams += 1
        try:
            yield "first"
            await asyncio.Event().wait()
        finally:
            Desk.streams -= 1


@asynccontextmanager
async def opened(**options):
    """Yields a function that opens the form of a method."""
    async with (
        Cluster("shop", kinds=[Desk]) as cluster,
        a_server(gateway(cluster, kinds=[Desk])) as url,
        browser_page(**options) as page,
    ):

        async def form_of(name):
            method = page.get_by_role("group").filter(has_text=f"}}/{name}")
            await method.locator("summary").click()
            await method.get_by_label("Identity of the grain").fill("ada")
            return method

        await page.goto(f"{url}/")
        yield form_of


async def test_values_are_exact_and_examples_are_valid():
    async with opened() as form_of:
        numbers, book = await form_of("numbers"), await form_of("book")

        for method in (numbers, book):
            await method.get_by_role("button", name="Call").click()

        await expect(numbers).to_contain_text(f"default {LARGE}")
        await expect(numbers.locator("pre")).to_have_text(
            f'{{ "10": {LARGE}, "2": 1.0, "3": [ "<b>\\"a, {{b}}\\": \\\\", [] ] }}'
        )
        await expect(book.get_by_role("status")).to_contain_text("200 OK")
        await book.get_by_label("Identity of the grain").fill("..")
        await book.get_by_role("button", name="Call").click()
        await expect(book.get_by_role("status")).to_contain_text('Not sent: a browser removes ".."')


async def test_replaced_streams_close_and_double_click_calls_once():
    async with opened() as form_of:
        follow, count = await form_of("follow"), await form_of("count")

        for _ in range(7):
            await follow.get_by_role("button", name="Call").click()
            await expect(follow.locator("pre")).to_contain_text("first")
        await count.get_by_role("button", name="Call").dblclick(delay=50)
        await expect(count.get_by_role("status")).to_contain_text("200 OK")
        await follow.get_by_role("button", name="Stop").click()

        await expect(follow).to_contain_text("Stopped.")
        await until(lambda: Desk.streams == 0)
        await expect(count.locator("pre")).to_have_text("1")


async def test_references_are_named_and_fit_a_phone(tmp_path):
    async with opened(**PHONE) as form_of:
        method = await form_of("hand_over")

        await expect(method.get_by_role("table")).to_contain_text('reference to a grain: ["desk", string]')
        await expect(method.get_by_role("table")).to_contain_text("[integer, string]")
        name = method.locator("code", has_text="successor_at_reception")
        assert await name.evaluate("(code) => code.getClientRects().length") == 1, "the name is broken across lines"
        await expect(method.page.locator("html")).to_have_js_property("scrollWidth", PHONE_WIDTH)
        await method.page.screenshot(path=tmp_path / "gateway.png")


async def test_filter_says_that_nothing_matches():
    async with opened() as form_of:
        page = (await form_of("count")).page

        await page.get_by_role("searchbox").fill("nothing")
        await expect(page.get_by_text("No method matches.")).to_be_visible()
        await page.get_by_role("searchbox").fill("COUNT")
        await expect(page.get_by_text("No method matches.")).to_be_hidden()
