"""The command line and the dashboard explain why a grain is stuck, in a cluster of three processes."""

import asyncio
import json
import re
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass

import pytest
import pytest_asyncio
from playwright.async_api import expect

from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.management.stuck_member import Order, stuck_shop
from tests.multiprocess.support.commands import run
from tests.support.browser import browser_page, needs_chromium

pytestmark = [pytest.mark.multiprocess, pytest.mark.asyncio(loop_scope="module"), pytest.mark.timeout(300)]


@dataclass
class Shop:
    """Three members, in which order/7 waits for store/north, and store/north for nobody."""

    options: tuple[str, ...]
    hosts: dict[str, str]
    """Member by the name of its grain."""


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def shop() -> AsyncIterator[Shop]:
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        for node in ("a", "b", "c"):
            process = await MemberProcess.start(
                "tests.multiprocess.management.stuck_member", "--redis", redis.url, "--node", node, ready_timeout_s=90
            )
            await stack.enter_async_context(process)
        client = await stack.enter_async_context(stuck_shop(redis.url, client=True))
        call = asyncio.create_task(client.grain(Order, "7", timeout=1200).pay("north"))
        stack.callback(call.cancel)
        hosts = {}
        for kind, identity in (("order", "7"), ("store", "north")):
            hosts[f"{kind}/{identity}"] = (await client.get(identity, kind, timeout=60)).member_id
        yield Shop(("--redis", redis.url, "--cluster", "shop", "--timeout", "30"), hosts)


async def test_why_shows_turn_age_and_blocker(shop: Shop):
    async with asyncio.timeout(60):  # a turn counts as stuck after a second
        while (found := await run("why", "order/7", *shop.options))[0] == 0:
            pass

    code, output, errors = found
    assert code == 1, errors
    order, store = output.splitlines()[:2]
    assert re.match(rf"order/7 has been running pay for [\d.]+ (s|min) on {re.escape(shop.hosts['order/7'])}\.", order)
    assert "It is waiting for store/north.take." in order
    assert re.match(
        rf"store/north has been running take for [\d.]+ (s|min) on {re.escape(shop.hosts['store/north'])}", store
    )
    assert "Store.take, line" in store
    assert "await asyncio.Event().wait()" in store


async def test_why_prints_state_on_request(shop: Shop):
    _, output, errors = await run("why", "order/7", "--state", *shop.options)
    _, as_json, _ = await run("why", "order/7", "--state", "--json", *shop.options)
    _, without, _ = await run("why", "order/7", "--json", *shop.options)

    assert f"State. Read from the memory of {shop.hosts['order/7']}" in output, errors
    assert 'note: "<img src=x onerror=alert(1)> two teas"' in output
    assert json.loads(as_json)["state"]["states"][0]["value"] == "<img src=x onerror=alert(1)> two teas"
    assert "state" not in json.loads(without)


@needs_chromium
async def test_dashboard_shows_escaped_state_if_enabled(shop: Shop):
    async with dashboard_url("--states", *shop.options) as url, browser_page() as page:
        await page.goto(url)

        await page.get_by_role("link", name="order/7").first.click()

        await expect(page.get_by_text('"<img src=x onerror=alert(1)> two teas"')).to_be_visible()
        await expect(page.locator("img")).to_have_count(0)


@needs_chromium
async def test_dashboard_links_to_cause(shop: Shop):
    async with dashboard_url(*shop.options) as url, browser_page() as page:
        await page.goto(url)

        await page.get_by_role("link", name="order/7").first.click()

        main = page.get_by_role("main")
        await expect(main).to_contain_text("It is waiting for store/north.take.")
        await expect(main).to_contain_text(re.compile(r"order/7 has been running pay for [\d.]+\s(s|min)"))
        await expect(main).to_contain_text(re.compile(r"store/north has been running take for [\d.]+\s(s|min)"))
        await expect(main).to_contain_text("await asyncio.Event().wait()")
        await expect(main).not_to_contain_text("two teas")


@asynccontextmanager
async def dashboard_url(*options: str) -> AsyncIterator[str]:
    """Run `dbgrains dashboard`, and return the address that it prints."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "dbgrains", "dashboard", "--port", "0", *options, stdout=asyncio.subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        async with asyncio.timeout(90):
            url = (await process.stdout.readline()).decode().strip()
        yield url
    finally:
        if process.returncode is None:
            process.terminate()
        await process.wait()
