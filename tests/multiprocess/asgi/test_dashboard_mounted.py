"""A dashboard that is mounted in a service on PostgreSQL, with a login and an access policy, in a real browser."""

import pytest
from fastapi import FastAPI, Request
from playwright.async_api import expect

from dbgrains import AccessPolicy, Cluster, Grain, NonRetryableError, State, workflow
from dbgrains.asgi import cluster_lifespan, dashboard
from dbgrains.management.client.reminders import read_reminders
from tests.support.browser import browser_page, needs_chromium
from tests.support.postgres_servers import new_postgres
from tests.support.waiting import until
from tests.unit.asgi.server import a_server

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120), needs_chromium]


class Account(Grain, listed=True, transactional=True):
    plan = State(str, default="")

    async def choose(self, plan: str) -> None:
        await self.plan.save(plan)

    async def renew(self) -> None:
        if self.plan.value == "expired":
            raise NonRetryableError("the card has expired")
        await self.plan.save("renewed")

    @workflow
    async def close(self) -> bool:
        return await workflow.wait("approval", bool)


async def test_each_user_sees_and_does_what_the_policy_allows():
    with new_postgres() as postgres:
        cluster = Cluster("shop", kinds=[Account], postgres=postgres.dsn)
        app = FastAPI(lifespan=cluster_lifespan(lambda: cluster))
        app.mount("/ops", dashboard(login=lambda scope: Request(scope).cookies.get("user"), actions=True, states=True))
        async with a_server(app) as url, browser_page(requests_may_fail=True) as page:
            account, main = cluster.grain(Account, "ada", timeout=60), page.get_by_role("main")
            await account.choose("expired")
            await cluster.outbox.call(account.renew)
            run = await account.close.start()
            await until(lambda: read_reminders(cluster, "", 0, failed=True), timeout=60)
            cluster.access.policy = AccessPolicy(members=["*.shop"], viewers=["dev"], operators=["ops"])

            async def visit(user, route):
                await page.context.add_cookies([{"name": "user", "value": user, "url": url}])
                await page.goto("about:blank")
                await page.goto(f"{url}/ops#/{route}")

            for user, refusal in (("", "Log in"), ("eve", "eve")):
                await visit(user, "")
                await expect(page.get_by_role("alert")).to_contain_text(refusal)
                await expect(main).to_be_empty()

            await visit("dev", "kinds")
            await main.get_by_role("link", name="account", exact=True).click()
            await main.get_by_role("link", name="account/ada").click()
            await expect(main).to_contain_text("the card has expired")
            await expect(main).to_contain_text("Only operators can see state")
            await expect(main.get_by_role("button")).to_have_count(0)
            await main.get_by_role("link", name=run.id).click()
            await expect(page.locator(".timeline")).to_contain_text("approval")
            await expect(main.get_by_role("button")).to_have_count(0)

            await visit("ops", f"run/{run.id}")
            await main.get_by_role("button", name="Signal").click()
            await page.get_by_label("Value").fill("true")
            await page.get_by_role("button", name="Send").click()
            assert await run.result() is True
            await account.choose("paid")
            await main.get_by_role("link", name="account/ada").click()
            page.once("dialog", lambda dialog: dialog.accept())
            await main.get_by_role("button", name="Retry").click()
            await expect(page.get_by_label("State plan")).to_have_text('"renewed"')
