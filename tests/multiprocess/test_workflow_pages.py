"""The dashboard's workflow pages in a real browser."""

import json

import pytest

from dbgrains import Cluster
from tests.browser import CHROMIUM, a_page
from tests.multiprocess.test_dashboard_page import served
from tests.orders_workflow import MARKUP, Order, run_in

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed: apt-get install chromium"),
]


async def click(page, text):
    await page.shows(text)
    await page.evaluate(
        f"[...document.querySelectorAll('a, button')].find((e) => e.innerText.startsWith({json.dumps(text)})).click()"
    )


async def test_the_first_page_leads_to_a_failed_step_and_its_run_can_be_deleted():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, actions=True) as url, a_page() as page:
        run = await run_in(cluster, "failed", f"{MARKUP}/%2F#?")
        await page.looks_like(320, 700, phone=True)
        await page.open(url)
        await click(page, "1 failed run of order.fulfil")
        await click(page, run.id)
        await page.shows("Timeline")

        assert MARKUP in await page.evaluate("document.querySelector('.details').innerText")
        assert await page.evaluate("document.querySelector('rect.is-failed').getBBox().width") > 0
        assert await page.evaluate("[document.images.length, document.documentElement.scrollWidth]") == [0, 320]
        assert not page.errors

        await page.evaluate("window.confirm = () => true")
        await click(page, "Delete")
        await page.shows("None.")
        assert await cluster.runs(Order.fulfil).count() == 0


async def test_a_timeline_follows_its_run_and_links_to_its_child():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, states=True) as url, a_page() as page:
        run = await run_in(cluster, "waiting")
        await page.open(f"{url}#/run/{run.id}")
        await page.shows("approval")
        assert "Terminate" not in await page.text()

        await run.signal("approval", "ada")

        await page.shows("label for secret by ada")
        await click(page, "order.pack/17/")
        await page.shows("started by")
        assert not page.errors
