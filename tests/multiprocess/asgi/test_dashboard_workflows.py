"""The dashboard's workflow pages in a real browser."""

import json

import pytest

from dbgrains import Cluster
from tests.multiprocess.asgi.dashboard_server import served
from tests.support.browser import CHROMIUM, a_page
from tests.support.invoices_workflow import Invoice, invoice, rates
from tests.support.orders_workflow import MARKUP, Order, run_in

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


async def test_overview_leads_to_step_repair(tmp_path):
    cluster = Cluster("shop", kinds=[Invoice])
    async with served({}, cluster=cluster, actions=True) as url, a_page() as page:
        await invoice(cluster, "declined")
        run = await invoice(cluster, "failing")
        await page.looks_like(1200, 900)
        await page.open(url)
        await page.shows("1 failing run of invoice.send")
        assert "failed run" not in await page.text()
        await page.picture(tmp_path / "front.png")

        await click(page, "1 failing run")
        await click(page, run.id)
        await page.shows("return rates[country]")
        await page.picture(tmp_path / "run.png")

        rates["fr"] = 20
        await page.evaluate("window.confirm = () => true")
        await click(page, "Retry")
        assert await run.result() == 20
        await page.evaluate("location.hash = '#/'")
        await page.shows("All members are healthy")
        assert not page.errors


async def test_declined_run_is_shown_and_deletable():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, actions=True) as url, a_page() as page:
        run = await run_in(cluster, "failed", f"{MARKUP}/%2F#?")
        await page.looks_like(320, 700, phone=True)
        await page.open(f"{url}#/workflows")
        await click(page, "1 declined")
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


async def test_timeline_updates_and_links_to_child():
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
