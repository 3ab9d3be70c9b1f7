"""The dashboard of an unhealthy cluster in a real browser, with prepared reports from its members."""

import json
import re
import time
from datetime import timedelta
from typing import Any

import msgspec
import pytest
from playwright.async_api import expect

from dbgrains import Cluster, Topics
from dbgrains.errors import RequestTimeoutError
from dbgrains.jobs.queue.messages import BacklogReport, GroupBacklog, JobProblems, ReminderRow
from dbgrains.management.client.events import shared_events
from dbgrains.management.client.explanation import GrainView
from dbgrains.management.client.history import Point
from dbgrains.management.client.reminders import RemindersView
from dbgrains.management.client.survey import merged
from dbgrains.management.member.messages import (
    ActivationReport,
    ActivityReport,
    AwaitedRow,
    EventRow,
    KindRow,
    MethodRow,
    TurnReport,
    TurnRow,
)
from dbgrains.management.member.operator import IdentityFound
from dbgrains.model.topology import Member
from tests.multiprocess.asgi.dashboard_server import Order, served
from tests.support.browser import PHONE, PHONE_WIDTH, browser_page, needs_chromium
from tests.support.waiting import until

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(120),
    needs_chromium,
]


def report_of(member_id: str, **more: Any) -> ActivityReport:
    """The report of a healthy member in a cluster of three."""
    told: dict[str, Any] = {
        "version": "1", "state": "running", "up_s": 60.0, "loop_lag_s": 0.001, "memory_bytes": 2**26, "activations": 9,
        "kinds": [KindRow("order", 9, 0)], "measured_s": 10.0, "calls_per_s": 65.3, "errors_per_s": 0.0, "methods": [],
        "busiest": [], "slowest": [], "running": [], "running_count": 0, "events": [], "members": 0, "unreachable": [],
    }  # fmt: skip
    return ActivityReport(member_id=member_id, **{**told, **more})


def view_of(*reports: ActivityReport, workflows=(), **more: Any) -> dict[str, Any]:
    """The response of `api/cluster` for these member reports."""
    answers = {
        Member(one.member_id, "10.0.0.1:80", frozenset()): msgspec.structs.replace(one, members=len(reports))
        for one in reports
    }
    events = shared_events({one.member_id: one.events for one in reports})
    view = merged("shop", time.time(), answers, events, workflows)
    checks = {"failed_reminders": 0, "job_problems": JobProblems(), "unchecked": {}, "listed": []}
    return {**msgspec.structs.asdict(view), "has_actions": False, "history": [], **checks, **more}


async def test_crashes_and_stalls_alarm_but_rejections_do_not():
    now = time.time()
    lost = "vm.01JG5ZZZZZZZZZZZZZZZZZBAZ9"
    charge = AwaitedRow("bank", "nordea", "charge")
    a = report_of(
        "vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA",
        events=[EventRow(1, now - 120, "blocked", lost, "it does not answer")],
        running=[TurnRow("order", str(n), "pay", 480.0 + n, 0, charge) for n in range(9)],
        methods=[MethodRow("stock", "take", 80.0, 0.0, 0.001, 0.002, 16.0)],
    )  # fmt: skip
    b = report_of("vm-b.01JG5ZZZZZZZZZZZZZZZZZBBBB", running=[TurnRow("bank", "nordea", "charge", 0.5, 14)])

    async with served({"cluster": view_of(a, b, failed_reminders=12)}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.get_by_text("members, 1 failed")).to_be_visible()
        problems = page.locator(".news li")
        await expect(problems.first).to_have_text("vm BAZ9 failed 2 min ago: it does not answer")
        jam = "bank/nordea has been running charge for 500 ms; 14 are waiting for it, order/8 the longest: 8 min"
        await expect(problems).to_contain_text([jam])
        await expect(problems).to_contain_text(["12 jobs or reminders have failed permanently"])
        await expect(problems.filter(has_text="take")).to_have_count(0)
        await expect(page.locator("tbody tr").first).to_have_text(re.compile(r"^bank/nordea"))


@pytest.mark.parametrize(("running_count", "notices"), [(10, 0), (16, 1)])
async def test_problems_say_that_a_member_has_more_stuck_grains(running_count, notices):
    turns = [TurnRow("stock", str(number), "reserve", 60.0, 0) for number in range(10)]
    view = view_of(report_of("a.1", running=turns, running_count=running_count))

    async with served({"cluster": view}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.locator(".news li", has_text="has been running")).to_have_count(10)
        await expect(page.locator(".news li", has_text="More grains may be stuck")).to_have_count(notices)


async def test_turns_and_errors_of_runs_have_workflow_name():
    turns = [TurnRow("order.fulfil", "7/a", "start_and_wait", 0.2, 0), TurnRow("dbgrains.reminders", "3", "x", 0.1, 0)]
    methods = [MethodRow("order.fulfil", "start_and_wait", 10.0, 5.0, 0.1, 0.2)]
    report = report_of("a.1", kinds=[KindRow("order.fulfil", 1, 0)], running=turns, running_count=2, methods=methods)

    async with served({"cluster": view_of(report, workflows=["order.fulfil"])}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.locator(".news li")).to_have_text(["order.fulfil fails in 50 % of its calls"])
        await expect(page.get_by_role("link", name="order.fulfil/7/a")).to_have_attribute(
            "href", re.compile(r"^#/run/")
        )
        await expect(page.locator(".figures b")).to_have_text(["1", "0", "1"])
        await expect(page.get_by_role("main")).not_to_contain_text(re.compile(r"dbgrains\.|start_and_wait"))


async def test_plots_show_gaps_and_have_text_alternatives():
    view = view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))
    calls = {200: 100, 198: 400, 2: 200, 0: 300}
    view["history"] = [Point(view["at"] - ago_s, rate, 0, None) for ago_s, rate in calls.items()]

    async with served({"cluster": view}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.get_by_text("recorded only while this page is open")).to_be_visible()
        await expect(page.locator(".plot b")).to_have_text(["300", "0", "…"])
        rate, errors, backlog = await page.locator(".plot svg").all()
        await expect(rate.locator(".line")).to_have_attribute("d", "M100.0,75.0L102.0,0.0h0M298.0,50.0L300.0,25.0h0")
        await expect(rate).to_have_accessible_name(
            re.compile(r"^Calls per second in the last 5 minutes: peak of 400 at ")
        )
        await expect(errors).to_have_accessible_name(re.compile(r": zero$"))
        await expect(backlog).to_have_accessible_name(re.compile(r": no data$"))


async def test_one_of_a_kind_is_singular():
    turns = [TurnRow("order", "7", "pay", 60.0, 1)]
    report = report_of("a.1", kinds=[KindRow("order", 1, 0)], running=turns, running_count=1, measured_s=1.02)

    async with served({"cluster": view_of(report)}) as url, browser_page() as page:
        await page.goto(url)
        await expect(page.locator(".news li")).to_contain_text(["1 is waiting for it"])
        await expect(page.locator(".figures span")).to_have_text(["member", "active grain", "turn in progress"])

        await page.get_by_role("link", name="Kinds").click()
        await expect(page.get_by_role("main")).to_contain_text("in the last 1 second.")


async def test_real_backlog_is_plotted():
    async with served({}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.locator(".plot", has_text="Age of the backlog").locator("b")).to_have_text("none")


async def test_only_unreachable_member_is_named():
    hung = "vm.01JG5ZZZZZZZZZZZZZZZZZBAZ9"
    others = [report_of(f"vm-{one}.01JG5ZZZZZZZZZZZZZZZZZ{one * 4}", unreachable=[hung]) for one in "ABC"]

    async with served({"cluster": view_of(*others, report_of(hung))}) as url, browser_page() as page:
        await page.goto(url)

        await expect(page.locator(".news li")).to_have_text([re.compile(r"^vm BAZ9 is unreachable from vm-A\.")])


async def test_full_member_is_named():
    full = report_of("a.1", memory_limit_bytes=2**29, memory_used_bytes=486 * 2**20, evicted=120)
    roomy = report_of("b.1", memory_limit_bytes=2**29, memory_used_bytes=2**27)

    async with served({"cluster": view_of(full, roomy, report_of("older.1"))}) as url, browser_page() as page:
        await page.goto(url)

        problems = [re.compile("near its memory limit: 95 % of 512 MB"), re.compile("has evicted 120 of its grains")]
        await expect(page.locator(".news li")).to_have_text(problems)
        await expect(page.get_by_role("cell", name="25 % of 512 MB")).to_be_visible()


async def test_pages_are_distinct_and_keyboard_accessible():
    cluster = view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))
    async with served({"cluster": cluster}) as url, browser_page() as page:
        await page.goto(url)
        await expect(page.get_by_text("All members are healthy")).to_be_visible()

        await page.get_by_role("link", name="Kinds").press("Enter")
        await expect(page.get_by_role("heading", name="Kinds", exact=True)).to_be_focused()
        await expect(page).to_have_title("Kinds · shop · dbgrains")

        search = page.get_by_role("searchbox")
        for name, heading in (("order/7", "order/7"), ("7", "Which 7?")):
            await search.fill(name)
            await search.press("Enter")
            await expect(page.get_by_role("heading", name=heading, exact=True)).to_be_focused()
            await expect(page).to_have_title(f"{name} · shop · dbgrains")
        await expect(page.get_by_role("main").get_by_role("link")).to_have_text(["order/7"])

        await page.get_by_role("link", name="Cluster").press("Enter")
        await expect(search).to_be_empty()


async def test_focus_follows_row_and_actions_show_result():
    def failed(*identities: str) -> dict[str, Any]:
        rows = [ReminderRow("order", one, "renew", "renew", 0, 0, "", "", 5, "expired", True) for one in identities]
        view = RemindersView(rows, []).excerpt("", 100)
        return {**view, "cluster": "shop", "has_actions": True, "retry_command": "dbgrains reminders"}

    answers = {"reminders": failed("1", "2", "3"), "retry": {"found": True}}
    async with served(answers) as url, browser_page() as page:
        await page.goto(f"{url}#/reminders")
        await page.get_by_label("Retry renew of order/2").focus()

        answers["reminders"] = failed("2", "3")
        await expect(page.get_by_label("Retry renew of order/1")).to_be_hidden()
        await expect(page.get_by_label("Retry renew of order/2")).to_be_focused()

        page.once("dialog", lambda dialog: dialog.accept())
        await page.keyboard.press("Enter")
        await expect(page.get_by_role("status")).to_contain_text("Retrying renew of order/2")

        answers["reminders"] = failed("3")
        await expect(page.get_by_label("Retry renew of order/3")).to_be_focused()

        answers["reminders"] = failed()
        await expect(page.locator("#heading")).to_be_focused()


async def test_jobs_show_the_backlog_by_group():
    name = "<b>acme</b>"
    backlog = BacklogReport(100_050, [GroupBacklog(name, 100_000, 600), GroupBacklog("", 2, 0)], is_partial=True)
    job = ReminderRow("order", "7", "1", "order/7.ship", 0, 0, "", "", 0, "", False, group=name, is_urgent=True)
    view = RemindersView([], [job], JobProblems(backlog=backlog)).excerpt("", 100)
    answers = {
        "cluster": view_of(report_of("a.1")),
        "reminders": {**view, "cluster": "shop", "has_actions": False, "retry_command": ""},
    }
    async with served(answers) as url, browser_page() as page:
        await page.goto(url)

        await page.get_by_role("link", name="Jobs", exact=True).click()

        group = page.get_by_role("row").filter(has=page.get_by_text(name, exact=True))
        await expect(group.get_by_role("cell")).to_have_text([name, "at least 100,000", "10 min"])
        await expect(page.get_by_role("row").filter(has_text="order/7.ship")).to_contain_text(f"urgentgroup {name}")
        for text in ("Backlog: at least 100,050", "(no group)", "The others have 48.", "Not all of the backlog"):
            await expect(page.get_by_role("main")).to_contain_text(text)


async def test_jobs_show_method_and_problem():
    def job(method: str, error: str = "") -> ReminderRow:
        return ReminderRow("order", "7", f"id of {method}", method, 0, 0, "", "", 0, error, False)

    renamed, late = job("order/7.ship", "kind 'order' has no method 'ship'"), job("mail/<b>ada</b>.send", "timeout")
    problems = JobProblems({"no_method": 1, "overdue": 30}, {"no_method": [renamed], "overdue": [late]})
    view = RemindersView([], [late, job("order/7.fulfil")], problems).excerpt("", 100)
    answers = {
        "cluster": view_of(report_of("a.1"), job_problems=problems),
        "reminders": {**view, "cluster": "shop", "has_actions": False, "retry_command": ""},
    }
    async with served(answers) as url, browser_page() as page:
        await page.goto(url)

        await page.get_by_role("listitem").filter(has_text="Overdue jobs: 30").get_by_role("link").click()

        await expect(page.get_by_text("mail/<b>ada</b>.send", exact=True)).to_have_count(1)
        for text in ("Jobs whose method no member has: 1", "order/7.ship", "mail/<b>ada</b>.send", "order/7.fulfil"):
            await expect(page.get_by_role("main")).to_contain_text(text)


async def test_retry_command_covers_listed_failures():
    def failed(*methods):
        rows = [ReminderRow("order", "7", "1", method, 0, 0, "", "", 5, "expired", True) for method in methods]
        view = RemindersView(rows, []).excerpt("", 100)
        return {**view, "cluster": "shop", "retry_command": "dbgrains reminders --retry-failed"}

    answers = {"reminders": failed("dbgrains.topic/sales.dbgrains.publish")}
    async with served(answers) as url, browser_page() as page:
        await page.goto(f"{url}#/reminders")
        await expect(page.get_by_text("publish to sales", exact=True)).to_be_visible()
        await expect(page.get_by_label("Command")).to_have_text("dbgrains jobs --retry-failed")

        answers["reminders"] = failed("order/7.ship", "renew")
        await expect(page.get_by_label("Command")).to_have_text("dbgrains reminders --retry-failed")


async def test_stale_page_is_announced_once():
    is_silent, questions = False, 0

    def asked_in_vain() -> bool:
        nonlocal questions
        questions += 1
        return is_silent

    answers = {"cluster": view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))}
    async with served(answers, asked_in_vain) as url, browser_page(requests_may_fail=True) as page:
        await page.goto(url)
        await expect(page.get_by_text("as of")).to_be_visible()
        is_silent = True
        before = time.strftime("%H:%M:%S")
        alert = page.get_by_role("alert")
        await expect(alert).to_contain_text("No response since")
        mutations = await alert.evaluate_handle("""(alert) => {
            const types = [];
            new MutationObserver(([record]) => types.push(record.type))
                .observe(alert, { childList: true, characterData: true, subtree: true, attributes: true });
            return types;
        }""")
        enough = questions + 2
        await until(lambda: questions > enough)

        assert (await alert.inner_text()).split()[3].rstrip(".") <= before
        assert await mutations.json_value() == [], "a screen reader would read it aloud again"
        normal_color = await page.locator("#pause").evaluate("(button) => getComputedStyle(button).color")
        await expect(alert).not_to_have_css("color", normal_color)


async def test_pages_fit_phone_width():
    error = "order/71.renew failed: ValueError: " + "the card of this customer has expired " * 5
    rows = [ReminderRow("order", str(n), "renew", "renew", 0, 0, "", "", 5, error, True) for n in range(12)]
    answers = {
        "cluster": view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"), has_actions=True),
        "reminders": {**RemindersView(rows, []).excerpt("", 100), "cluster": "shop", "has_actions": True,
                      "retry_command": "dbgrains reminders --retry-failed --cluster shop"},
    }  # fmt: skip
    async with served(answers) as url, browser_page(**PHONE) as page:
        await page.goto(url)
        for link, text in (("Cluster", "All members"), ("Kinds", "Busiest"), ("Jobs", "Retry")):
            await page.get_by_role("navigation").get_by_role("link", name=link).click()

            await expect(page.get_by_role("main")).to_contain_text(text)
            await expect(page.locator("html")).to_have_js_property("scrollWidth", PHONE_WIDTH)


async def test_topics_and_kinds_link_to_details():
    cluster = Cluster("shop", kinds=[Order], extensions=[Topics(keep={"room/*": timedelta(hours=1)})])
    async with served({}, cluster=cluster) as url, browser_page() as page:
        await cluster.grain(Order, "7").pay()
        await cluster.subscribe("room/<i>", cluster.grain(Order, "7"), guarantee="at_least_once")
        await cluster.publisher().publish_batch("room/<i>", ["a", "b", "c"], wait_for="delivered")

        await page.goto(f"{url}#/extensions")
        await page.get_by_role("link", name="room/<i>").click()
        await expect(page.get_by_text("Subscribers: 1. Retained messages: 3")).to_be_visible()
        await expect(page.get_by_text("order/7")).to_be_visible()
        await page.goto(f"{url}#/grains/order")
        await expect(page.get_by_text("Grains of order")).to_be_visible()
        await expect(page.get_by_text("order/7")).to_be_visible()


async def test_members_expand_sort_and_drain_while_paused():
    reports = [report_of(f"vm-{n:02}", kinds=[KindRow("order", n, 0)]) for n in range(13)]
    answers = {"cluster": view_of(*reports, has_actions=True), "drain": {}}
    async with served(answers) as url, browser_page() as page:
        await page.goto(url)
        drain = page.get_by_role("button", name="Drain")
        await expect(drain).to_have_count(12)
        await page.get_by_role("button", name="Pause").click()

        await page.get_by_role("button", name="Show all 13").click()
        await expect(drain).to_have_count(13)
        await page.get_by_role("button", name="grains").click()
        await expect(page.locator("[aria-sort]")).to_have_text("grains ↓")

        answers["cluster"] = view_of(*reports[:2], has_actions=True)
        page.once("dialog", lambda dialog: dialog.accept())
        await drain.first.click()
        await expect(page.get_by_role("status")).to_contain_text("vm-12 is leaving")
        await expect(drain).to_have_count(2)


async def test_health_needs_every_answer():
    member = Member("a.1", "10.0.0.1:80", frozenset())
    silent = merged("shop", time.time(), {member: RequestTimeoutError("no answer")}, [])
    answers = {"cluster": view_of(report_of("a.1", measured_s=0.0), unchecked={"jobs": ""})}
    async with served(answers) as url, browser_page() as page:
        await page.goto(url)
        await expect(page.locator(".news li")).to_have_text(["Checking calls, jobs …"])

        answers["cluster"] = view_of(report_of("a.1"), unchecked={"jobs": "the database is down"})
        await expect(page.locator(".news li")).to_have_text(["Cannot check jobs: the database is down"])

        answers["cluster"] = view_of() | msgspec.structs.asdict(silent)
        for name in ("Topics", "Kinds", "Cluster"):
            await page.get_by_role("navigation").get_by_role("link", name=name).click()
            await expect(page.locator("#heading")).to_contain_text(name)
            await expect(page.get_by_text("No member has answered")).to_be_visible()
            await expect(page.get_by_role("main")).not_to_contain_text(re.compile("healthy|No topic|No calls|No turn"))


async def test_large_token_is_shown_and_sent_exactly():
    token = 2**62 + 1
    grain = GrainView("order", "7", IdentityFound("a.1", token=token), "a.1", ActivationReport("idle", token))
    page_data = {"grains": [grain], "findings": [], "jobs": {"rows": []}, "has_actions": True}
    async with served({"grain": page_data, "deactivate": {}}) as url, browser_page() as page:
        await page.goto(f"{url}#/grain/order/7")
        await expect(page.get_by_text(f"token {token}")).to_be_visible()

        page.once("dialog", lambda dialog: dialog.accept())
        async with page.expect_request("**/api/deactivate") as sent:
            await page.get_by_role("button", name="Deactivate").click()

        assert json.loads((await sent.value).post_data)["token"] == token


async def test_a_held_grain_and_its_holder_link_to_each_other():
    turns = {
        "ben": TurnReport("transaction", 5.0, held_by=[AwaitedRow("account", "cy", "pay")]),
        "cy": TurnReport("pay", 5.0, holds=[AwaitedRow("account", "ben")]),
    }
    grains = [GrainView("account", name, report=ActivationReport("running", turns=[turns[name]])) for name in turns]
    page_data = {"grains": grains, "findings": [], "jobs": {"rows": []}}
    async with served({"grain": page_data}) as url, browser_page() as page:
        await page.goto(f"{url}#/grain/account/ben")

        await expect(page.locator("p", has_text="It is held by").get_by_role("link")).to_have_text("account/cy")
        await expect(page.locator("p", has_text="It holds").get_by_role("link")).to_have_text("account/ben")


async def test_token_moves_from_url_to_requests():
    async with served({}) as url, browser_page() as page:
        async with page.expect_request("**/api/cluster") as sent:
            await page.goto(f"{url}#token=secret")

        assert (await sent.value).headers["authorization"] == "Bearer secret"
        await expect(page).to_have_url(f"{url}#/")
