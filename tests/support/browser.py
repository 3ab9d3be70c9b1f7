"""Playwright pages on the system's Chromium. Playwright's own browsers are never downloaded."""

import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from playwright.async_api import ConsoleMessage, Page, async_playwright, expect

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

needs_chromium = pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed: apt-get install chromium")

PHONE_WIDTH = 320
PHONE = {"viewport": {"width": PHONE_WIDTH, "height": 700}, "is_mobile": True}

TIMEOUT_MS = 60_000
"""A page may have to wait for a cluster to start on a busy machine."""


@asynccontextmanager
async def browser_page(*, requests_may_fail: bool = False, **options) -> AsyncIterator[Page]:
    """Open a page in a new browser, with the `options` of `Browser.new_page`.

    An uncaught exception, a Content Security Policy violation or a failed request fails the test. Enter this after the
    server's context, so that the page closes before the server stops.
    """
    errors = []

    def on_console(message: ConsoleMessage) -> None:
        if message.type == "error" and not (requests_may_fail and message.text.startswith("Failed to load resource")):
            errors.append(f"{message.location['url']}: {message.text}")

    expect.set_options(timeout=TIMEOUT_MS)
    async with async_playwright() as playwright, await playwright.chromium.launch(executable_path=CHROMIUM) as browser:
        page = await browser.new_page(**options)
        page.set_default_timeout(TIMEOUT_MS)
        page.on("console", on_console)
        page.on("pageerror", lambda error: errors.append(error.stack or error.message))
        try:
            yield page
        finally:  # a script error explains a failed expectation better than its timeout does
            assert not errors, "\n".join(errors)
