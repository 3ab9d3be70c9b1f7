"""The dashboard and `dbgrains top` show an application in its own terms, also on the previous release."""

import json
import re

import pytest
from playwright.async_api import expect
from redis.asyncio import Redis

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, Topics, TopicsConfig
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.asgi.bank import Account, bank
from tests.multiprocess.asgi.dashboard_server import served
from tests.multiprocess.support.commands import run_well
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.browser import PHONE, PHONE_WIDTH, browser_page, needs_chromium
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240), needs_chromium]


@pytest.fixture(params=["current", PREVIOUS])
def release(request):
    return request.param


@pytest.fixture
async def redis(release, tmp_path):
    """The URL of a cluster with one member of `release`."""
    environment = {} if release == "current" else environment_of(unpack(release, tmp_path))
    with EmbeddedRedis(skip_quarantine=True) as server:
        async with await MemberProcess.start(bank.__module__, server.url, environment=environment, ready_timeout_s=90):
            yield server.url


async def test_application_is_shown_without_internals(redis, tmp_path):
    client = bank(redis, client=True)
    async with served({}, cluster=client) as url, browser_page() as page:
        main = page.get_by_role("main")
        await client.grain(Account, "ada").pay(10)
        await page.goto(f"{url}#/kinds")
        await expect(main).to_contain_text("Calls completed")
        with pytest.raises(GrainError):
            await client.grain(Account, "ada").pay(1000)

        await expect(main).to_contain_text("account.withdraw")
        await expect(main.get_by_role("row", name="account.pay").get_by_role("cell").nth(1)).not_to_have_text("0")
        await expect(main).not_to_contain_text(re.compile(r"dbgrains\.|start_and_wait|account\.pay/"), timeout=1000)
        await expect(main.get_by_role("row", name="account.pay").get_by_role("link")).to_have_text(
            ["account.pay", "1", "0"]
        )
        await page.get_by_role("button", name="Internal kinds").click()
        await expect(main).to_contain_text("dbgrains.reminders")
        await page.screenshot(path=tmp_path / "kinds.png", full_page=True)

        await page.get_by_role("link", name="Cluster", exact=True).click()
        await expect(main).to_contain_text("All members are healthy")
        await expect(page.locator("li", has_text="active grain").locator("b")).to_have_text("1")
        await page.screenshot(path=tmp_path / "cluster.png", full_page=True)

        await page.set_viewport_size(PHONE["viewport"])
        await page.get_by_role("searchbox").fill("ada")
        await page.keyboard.press("Enter")
        unused = "not active, no stored state"
        matches = main.get_by_role("table").first
        await expect(matches.get_by_role("cell")).to_have_text(["account/ada", "active", "loan/ada", unused])
        await expect(main.get_by_role("link", name="account.pay/ada/")).to_have_count(2)
        await expect(page.locator("html")).to_have_js_property("scrollWidth", PHONE_WIDTH)
        await page.screenshot(path=tmp_path / "search.png")

    top = ("top", "--redis", redis, "--cluster", "bank", "--timeout", "30")
    text, view = await run_well(*top), json.loads(await run_well(*top, "--json"))
    assert "bank: 1 member, 1 grain," in text
    assert re.search(r"account\.pay\W+[\d.]+\W+1\b", text), text
    assert "start_and_wait" not in text
    assert view["members"][0]["activations"] > 1
    assert {"dbgrains.reminders", "account.pay"} < {kind["name"] for kind in view["kinds"]}


@pytest.mark.parametrize("release", ["current"])
async def test_top_shows_failing_starts(redis):
    top = ("top", "--redis", redis, "--cluster", "bank", "--timeout", "30")
    async with bank(redis, client=True) as client, Redis.from_url(redis) as server:
        await server.config_set("maxmemory", 1)

        async def shows_errors():
            with pytest.raises(DbgrainsError):
                await client.grain(Account, "ada").pay.start(10)
            return "account.pay.start" in await run_well(*top)

        await until(shows_errors, timeout=60)
        view = json.loads(await run_well(*top, "--json"))

    assert view["application"]["workflows"] == [{"name": "account.pay", "starts_per_s": 0}]


async def test_new_dead_letters_are_a_problem_with_a_cause(tmp_path):
    class Broken(Grain):
        async def on_receive(self, message: str) -> None:
            raise KeyError(message)

    cluster = Cluster(
        "shop",
        kinds=[Broken],
        extensions=[Topics(config=TopicsConfig(deliveries_max=1), keep={"sales": 3600, "--redeliver=all": 3600})],
    )
    async with served({}, cluster=cluster) as url, browser_page() as page:
        await cluster.subscribe("sales", cluster.grain(Broken, "a"), guarantee="at_least_once")
        await page.goto(url)
        main = page.get_by_role("main")
        await expect(main).to_contain_text("All members are healthy")

        async def is_reported():
            await cluster.publisher().publish("sales", "tea")
            return "new dead letters" in await main.inner_text()

        await until(is_reported, timeout=30)
        await expect(main).to_contain_text("from topic sales to grain:broken/a: KeyError: 'tea'")

        await cluster.subscribe("--redeliver=all", cluster.grain(Broken, "<b>"), guarantee="at_least_once")
        await cluster.publisher().publish("--redeliver=all", "<i>")
        await page.get_by_role("link", name="new dead letters").click()
        await expect(main.get_by_role("row", name="broken/<b>")).to_contain_text("--redeliver=all")
        await expect(main).to_contain_text("KeyError: '<i>'")
        await page.screenshot(path=tmp_path / "dead-letters.png")

        command = page.get_by_label("Command for dead letters")
        await page.get_by_label("Filter topics").fill("REDELIVER=")
        await expect(command).to_have_text("dbgrains topics --dead-letters --cluster shop -- --redeliver=all")
        await page.goto(f"{url}#/topic/sales")
        await expect(main).to_contain_text("KeyError: 'tea'")
        await expect(command).to_have_text("dbgrains topics sales --dead-letters --cluster shop")
