"""The dashboard's workflow pages in a real browser."""

import pytest
from playwright.async_api import expect

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, workflow
from tests.multiprocess.asgi.dashboard_server import served
from tests.support.browser import PHONE, PHONE_WIDTH, browser_page, needs_chromium
from tests.support.invoices_workflow import Invoice, invoice, rates
from tests.support.orders_workflow import MARKUP, Order, run_in

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(120),
    needs_chromium,
]


async def test_overview_leads_to_step_repair(tmp_path):
    cluster = Cluster("shop", kinds=[Invoice])
    async with served({}, cluster=cluster, actions=True) as url, browser_page() as page:
        await invoice(cluster, "declined")
        run = await invoice(cluster, "failing")
        await page.goto(url)
        await expect(page.get_by_text("1 failing run of invoice.send")).to_be_visible()
        await expect(page.get_by_text("failed run")).to_be_hidden()
        await page.screenshot(path=tmp_path / "front.png")

        await page.get_by_role("link", name="1 failing run").click()
        await expect(page.get_by_role("link", name="of which 1 failing")).to_be_visible()
        await page.get_by_role("link", name=run.id).click()
        await expect(page.get_by_text("return rates[country]")).to_be_visible()
        await page.screenshot(path=tmp_path / "run.png")

        rates["fr"] = 20
        page.once("dialog", lambda dialog: dialog.accept())
        await page.get_by_role("button", name="Retry").click()
        assert await run.result() == 20
        await page.get_by_role("link", name="Cluster").click()
        await expect(page.get_by_text("All members are healthy")).to_be_visible()


class Parcel(Grain):
    is_broken = True

    async def ship(self) -> None:
        if Parcel.is_broken:
            raise ConnectionError("the carrier is down")

    @workflow
    async def send(self) -> int:
        await self.ship()
        return await workflow.wait("<b>code</b>", int)


async def test_failed_run_is_retried_and_signalled(monkeypatch):
    cluster = Cluster("shop", kinds=[Parcel])
    async with served({}, cluster=cluster, actions=True) as url, browser_page(requests_may_fail=True) as page:
        run = await cluster.grain(Parcel, "7").send.start()
        await page.goto(f"{url}#/run/{run.id}")
        await expect(page.locator(".figures .is-failed")).to_be_visible()
        await expect(page.get_by_role("button", name="Signal")).to_be_hidden()

        monkeypatch.setattr(Parcel, "is_broken", False)
        page.once("dialog", lambda dialog: dialog.accept())
        await page.get_by_role("button", name="Retry").click()
        await expect(page.locator(".timeline")).to_contain_text("<b>code</b>")
        await page.get_by_role("button", name="Signal").click()
        await expect(page.get_by_label("Name")).to_have_value("<b>code</b>")
        await page.get_by_label("Value").fill("yes/no")
        await page.get_by_role("button", name="Send", exact=True).click()
        await expect(page.get_by_role("dialog")).to_contain_text("expected JSON")
        await page.get_by_label("Value").fill("1234567890123456789")
        await page.get_by_role("button", name="Send", exact=True).click()

        await expect(page.get_by_role("status")).to_contain_text("Sent the signal <b>code</b>")
        assert await run.result() == 1234567890123456789


async def test_declined_run_is_shown_and_deletable():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, actions=True) as url, browser_page(requests_may_fail=True, **PHONE) as page:
        run = await run_in(cluster, "failed", f"{MARKUP}/%2F#?")
        await page.goto(f"{url}#/workflows")
        await page.get_by_role("link", name="1 declined").click()
        await page.get_by_role("link", name=run.id).click()

        await expect(page.locator(".details")).to_contain_text([MARKUP])
        await expect(page.locator("rect.is-failed").first).to_be_visible()
        await expect(page.locator("img")).to_have_count(0)
        await expect(page.locator("html")).to_have_js_property("scrollWidth", PHONE_WIDTH)

        page.once("dialog", lambda dialog: dialog.accept())
        await page.get_by_role("button", name="Delete").click()
        await expect(page.get_by_text("None.")).to_be_visible()
        await expect(page.get_by_role("status")).to_contain_text(f"Deleted {run.id}")
        assert await cluster.runs(Order.fulfil).count() == 0


async def test_timeline_updates_and_links_to_child():
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, states=True) as url, browser_page() as page:
        run = await run_in(cluster, "waiting")
        await page.goto(f"{url}#/run/{run.id}")
        await expect(page.locator(".timeline")).to_contain_text("approval")
        await expect(page.get_by_text("Terminate")).to_be_hidden()

        await run.signal("approval", "ada")

        await expect(page.get_by_role("main")).to_contain_text("label for secret by ada")
        await page.get_by_role("link", name="order.pack/17/").click()
        await expect(page.get_by_text("started by")).to_be_visible()


async def test_cancellation_of_blocked_run_waits_for_terminate(tmp_path):
    cluster = Cluster("shop", kinds=[Order])
    async with served({}, cluster=cluster, actions=True) as url, browser_page() as page:
        run = await run_in(cluster, "blocked")
        await page.goto(f"{url}#/run/{run.id}")
        page.on("dialog", lambda dialog: dialog.accept())
        main, delay = (
            page.get_by_role("main"),
            "The cancellation waits while the run is blocked. Terminate ends the run",
        )

        await main.get_by_role("button", name="Cancel").click()

        await expect(page.get_by_role("status")).to_contain_text(delay)
        await expect(main).to_contain_text(delay)
        await expect(main.get_by_role("button")).to_have_text(["Signal", "Retry", "Terminate"])
        await expect(page.locator("#heading")).to_be_focused()
        await page.screenshot(path=tmp_path / "cancelling.png")

        await main.get_by_role("button", name="Terminate").click()
        await expect(main.get_by_role("button")).to_have_text(["Delete"])
        await expect(main).not_to_contain_text("Cancellation requested")


class Loan(Grain):
    @workflow
    async def decide(self) -> None:
        await workflow.wait("verdict", str)
        raise GrainError("not creditworthy")


async def test_run_that_a_signal_declines_has_no_retry_and_no_focus_on_delete(tmp_path):
    cluster = Cluster("shop", kinds=[Loan])
    async with served({}, cluster=cluster, actions=True) as url, browser_page() as page:
        run = await cluster.grain(Loan, "7").decide.start()
        await page.goto(f"{url}#/run/{run.id}")
        main = page.get_by_role("main")

        await main.get_by_role("button", name="Signal").click()
        await page.get_by_label("Value").fill('"no"')
        await page.get_by_role("button", name="Send", exact=True).click()

        await expect(main.get_by_role("button")).to_have_text(["Delete"])
        await expect(main).to_contain_text("cannot be retried: no step's error has ended it")
        await expect(page.locator("#heading")).to_be_focused()
        await page.screenshot(path=tmp_path / "declined.png")


@pytest.mark.parametrize("takes_commands", [True, False])
async def test_pages_offer_only_commands_that_the_member_takes(takes_commands):
    cluster = Cluster("shop", kinds=[Order], config=ClusterConfig(operator_drain=takes_commands))
    async with served({}, cluster=cluster, actions=True) as url, browser_page() as page:
        run = await run_in(cluster, "waiting")
        main = page.get_by_role("main")

        for path, text, action, is_offered in (
            ("", "last host" if takes_commands else "disabled", "Drain", False),
            (f"run/{run.id}", "Timeline", "Terminate", takes_commands),
            ("grain/order/17", "Workflow runs", "Deactivate", takes_commands),
        ):
            await page.goto(f"{url}#/{path}")
            await expect(main).to_contain_text(text)
            await expect(main.get_by_role("button", name=action)).to_have_count(int(is_offered))
