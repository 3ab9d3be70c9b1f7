"""The dashboard of an unhealthy cluster in a real browser, with prepared reports from its members."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import msgspec
import pytest

from dbgrains import Cluster, Topics
from dbgrains.management.client.history import Point
from dbgrains.management.client.reminders import RemindersView
from dbgrains.management.client.survey import merged, shared_events
from dbgrains.management.member.messages import ActivityReport, AwaitedRow, EventRow, KindRow, MethodRow, TurnRow
from dbgrains.model.topology import Member
from dbgrains.reminders.messages import JobProblems, ReminderRow
from tests.multiprocess.asgi.dashboard_server import Order, served
from tests.support.browser import CHROMIUM, Page, a_page
from tests.support.waiting import until

pytestmark = [
    pytest.mark.multiprocess,
    pytest.mark.timeout(120),
    pytest.mark.skipif(CHROMIUM is None, reason="Chromium is not installed: apt-get install chromium"),
]

PHONE = (390, 800)


def report_of(member_id: str, **more: Any) -> ActivityReport:
    """A member of three that is well."""
    told: dict[str, Any] = {
        "version": "1", "state": "running", "up_s": 60.0, "loop_lag_s": 0.001, "memory_bytes": 2**26, "activations": 9,
        "kinds": [KindRow("order", 9, 0)], "measured_s": 10.0, "calls_per_s": 65.3, "errors_per_s": 0.0, "methods": [],
        "busiest": [], "slowest": [], "running": [], "running_count": 0, "events": [], "members": 0, "unreachable": [],
    }  # fmt: skip
    return ActivityReport(member_id=member_id, **{**told, **more})


def view_of(*reports: ActivityReport, **more: Any) -> dict[str, Any]:
    """What `api/cluster` answers when the members have told this."""
    answers = {
        Member(one.member_id, "10.0.0.1:80", frozenset()): msgspec.structs.replace(one, members=len(reports))
        for one in reports
    }
    events = shared_events({one.member_id: one.events for one in reports})
    view = merged("shop", time.time(), answers, events)
    return {**msgspec.structs.asdict(view), "has_actions": False, "failed_reminders": 0, "history": [], **more}


async def news(page: Page) -> list[str]:
    """The lines of what needs attention."""
    return list(await page.evaluate("[...document.querySelectorAll('.news li')].map((line) => line.innerText)"))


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

    async with served({"cluster": view_of(a, b, failed_reminders=12)}) as url, a_page() as page:
        await page.open(url)
        await page.shows("members, 1 failed")
        lines = await news(page)
        first_row = await page.evaluate("document.querySelector('tbody tr').innerText")

    assert lines[0] == "vm BAZ9 failed 2\u00a0min ago: it does not answer"
    jam = "bank/nordea has been running charge for 500\u00a0ms; 14 are waiting for it, order/8 the longest: 8\u00a0min"
    assert jam in lines
    assert "12 reminders have failed permanently" in lines
    assert not any("take" in line for line in lines)
    assert first_row.startswith("bank/nordea")


async def test_plots_show_gaps_and_have_text_alternatives():
    view = view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))
    calls = {200: 100, 198: 400, 2: 200, 0: 300}
    view["history"] = [Point(view["at"] - ago_s, rate, 0, None) for ago_s, rate in calls.items()]

    async with served({"cluster": view}) as url, a_page() as page:
        await page.open(url)
        await page.shows("recorded only while this page is open")
        line = await page.evaluate("document.querySelector('.plot .line').getAttribute('d')")
        latest = await page.evaluate("[...document.querySelectorAll('.plot b')].map((one) => one.innerText)")
        labels = await page.evaluate("[...document.querySelectorAll('.plot svg')].map((one) => one.ariaLabel)")

    assert line == "M100.0,75.0L102.0,0.0h0M298.0,50.0L300.0,25.0h0"
    assert latest == ["300", "0", "…"]
    assert labels[0].startswith("Calls per second in the last 5 minutes: peak of 400 at ")
    assert [label.split(": ")[1] for label in labels[1:]] == ["zero", "no data"]


async def test_real_backlog_is_plotted():
    async with served({}) as url, a_page() as page:
        await page.open(url)
        await page.shows("Age of the backlog\nnone")


async def test_only_unreachable_member_is_named():
    hung = "vm.01JG5ZZZZZZZZZZZZZZZZZBAZ9"
    others = [report_of(f"vm-{one}.01JG5ZZZZZZZZZZZZZZZZZ{one * 4}", unreachable=[hung]) for one in "ABC"]

    async with served({"cluster": view_of(*others, report_of(hung))}) as url, a_page() as page:
        await page.open(url)
        await page.shows("is unreachable from")
        lines = await news(page)

    assert len(lines) == 1
    assert lines[0].startswith("vm BAZ9 is unreachable from vm-A.")


@pytest.mark.smoke
async def test_pages_are_distinct_and_keyboard_accessible():
    cluster = view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))
    async with served({"cluster": cluster}) as url, a_page() as page:
        await page.open(url)
        await page.shows("All members are healthy")
        found = []
        for place in ("#/kinds", "#/grain/order%2F7", "#/grain/7"):
            await page.evaluate(f"location.hash = '{place}'")
            await until(lambda: page.evaluate("document.activeElement.id === 'heading'"))
            found.append(await page.evaluate("[document.title, document.activeElement.innerText]"))
        links = await page.evaluate("[...document.querySelectorAll('main a')].map((link) => link.innerText)")
        await page.evaluate("location.hash = '#/'")
        await page.shows("All members are healthy")
        searched = await page.evaluate("document.getElementById('name').value")

        assert page.errors == []

    assert found == [
        ["Kinds · shop · dbgrains", "Kinds"],
        ["order/7 · shop · dbgrains", "order/7"],
        ["7 · shop · dbgrains", "Which 7?"],
    ]
    assert links == ["order/7"]
    assert searched == "", "the search field is empty on other pages"


async def test_focus_follows_row_and_actions_show_result():
    def failed(*identities: str) -> dict[str, Any]:
        rows = [ReminderRow("order", one, "renew", "renew", 0, 0, "", "", 5, "expired", True) for one in identities]
        view = msgspec.structs.asdict(RemindersView(rows, []))
        return {**view, "cluster": "shop", "has_actions": True, "retry_command": "dbgrains reminders"}

    answers = {"reminders": failed("1", "2", "3"), "retry": {"found": True}}
    async with served(answers) as url, a_page() as page:

        async def focused_after(*identities: str) -> str:
            answers["reminders"] = failed(*identities)
            await page.evaluate("pause.click(); pause.click()")  # asks at once
            rows = len(identities)
            await until(lambda: page.evaluate(f"document.querySelectorAll('main button').length === {rows}"))
            return str(await page.evaluate("document.activeElement.ariaLabel ?? document.activeElement.id"))

        await page.open(f"{url}#/reminders")
        await page.shows("order/3")
        await page.evaluate("window.confirm = () => true; document.querySelectorAll('main button')[1].focus()")
        moved = await focused_after("2", "3")
        await page.evaluate("document.activeElement.click()")
        await page.shows("Retrying renew of order/2")
        found = [moved, await focused_after("3"), await focused_after()]

        assert await page.evaluate("document.getElementById('done').role") == "status"

    assert found == ["Retry renew of order/2", "Retry renew of order/3", "heading"]


async def test_jobs_show_method_and_problem():
    def job(method: str, error: str = "", waits_for: str | None = None) -> ReminderRow:
        return ReminderRow("order", "7", "01JG5Z3NDEKTSV4RRFFQ69G5FA", method, 0, 0, "", "", 0, error, False, waits_for)

    renamed, late = job("order/7.ship", "kind 'order' has no method 'ship'"), job("mail/<b>ada</b>.send", "timeout")
    problems = JobProblems({"no_method": 1, "overdue": 30}, {"no_method": [renamed], "overdue": [late]})
    view = msgspec.structs.asdict(RemindersView([], [job("order/7.fulfil", waits_for="approval")], problems))
    answers = {
        "cluster": view_of(report_of("a.1"), job_problems=problems.counts),
        "reminders": {**view, "cluster": "shop", "has_actions": False, "retry_command": ""},
    }
    async with served(answers) as url, a_page() as page:
        await page.open(url)
        await page.shows("Overdue jobs: 30")
        await page.evaluate("document.querySelector('.news a').click()")
        await page.shows("waiting for approval")
        text = await page.text()

    for expected in ("Jobs whose method no member has: 1", "order/7.ship", "mail/<b>ada</b>.send", "order/7.fulfil"):
        assert expected in text
    assert not page.errors


async def test_stale_page_is_announced_once():
    is_silent, questions = False, 0

    def asked_in_vain() -> bool:
        nonlocal questions
        questions += 1
        return is_silent

    answers = {"cluster": view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"))}
    async with served(answers, asked_in_vain) as url, a_page() as page:
        await page.open(url)
        await page.shows("as of")
        is_silent = True
        before = time.strftime("%H:%M:%S")
        await page.shows("No response since")
        text = await page.evaluate("document.getElementById('status').innerText")
        await page.evaluate(
            "window.told = 0; new MutationObserver(() => window.told++).observe(document.getElementById('status'), "
            "{childList: true, characterData: true, subtree: true, attributes: true})"
        )
        enough = questions + 2
        await until(lambda: questions > enough)
        told = await page.evaluate("window.told")
        colours = await page.evaluate(
            "['status', 'pause'].map((id) => getComputedStyle(document.getElementById(id)).color)"
        )

    assert text.split()[3].rstrip(".") <= before
    assert told == 0, "a screen reader would read it aloud again"
    assert colours[0] != colours[1]


async def test_pages_fit_phone_width():
    error = "order/71.renew failed: ValueError: " + "the card of this customer has expired " * 5
    rows = [ReminderRow("order", str(n), "renew", "renew", 0, 0, "", "", 5, error, True) for n in range(12)]
    answers = {
        "cluster": view_of(report_of("vm-a.01JG5ZZZZZZZZZZZZZZZZZAAAA"), has_actions=True),
        "reminders": {**msgspec.structs.asdict(RemindersView(rows, [])), "cluster": "shop", "has_actions": True,
                      "retry_command": "dbgrains reminders --retry-failed --cluster shop"},
    }  # fmt: skip
    async with served(answers) as url, a_page() as page:
        await page.looks_like(*PHONE, phone=True)
        await page.open(url)
        for place, text in (("", "All members"), ("kinds", "Busiest"), ("reminders", "Retry")):
            await page.evaluate(f"location.hash = '#/{place}'")
            await page.shows(text)

            width = await page.evaluate("document.documentElement.scrollWidth")

            assert width <= PHONE[0], place


async def test_topics_and_kinds_link_to_details():
    cluster = Cluster("shop", kinds=[Order], extensions=[Topics(keep={"room/*": timedelta(hours=1)})])
    async with served({}, cluster=cluster) as url, a_page() as page:
        await cluster.grain(Order, "7").pay()
        await cluster.subscribe("room/<i>", cluster.grain(Order, "7"), guarantee="at_least_once")
        await cluster.publisher().publish_batch("room/<i>", ["a", "b", "c"], wait_for="delivered")

        await page.open(f"{url}#/extensions")
        await page.shows("room/<i>")
        await page.evaluate("document.querySelector('main a.name').click()")
        await page.shows("Subscribers: 1. Retained messages: 3")
        await page.shows("order/7")
        await page.evaluate("location.hash = '#/grains/order'")
        await page.shows("Grains of order")
        await page.shows("order/7")

        assert page.errors == []
