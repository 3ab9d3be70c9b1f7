"""Statements that the guides to jobs, reminders and workflows make, beyond the printed output of their examples."""

from datetime import datetime, timedelta

import pytest
from fastapi.testclient import TestClient

from dbgrains import Cluster, Grain, GrainError, NonRetryableError, WorkflowBlockedError, workflow
from dbgrains.testing import Simulation, Stage
from dbgrains.testing.virtual_clock import EPOCH_S
from tests.architecture.pages import definitions
from tests.architecture.source import ROOT

pytestmark = pytest.mark.slow

GUIDES = ROOT / "docs" / "guides"


@pytest.mark.parametrize("crashes", [False, True])
def test_nightly_job_starts_by_itself_and_fires_once_per_night(capsys, seed, crashes):
    """This uses no `pass_time`, which would activate the grain."""
    page = definitions(GUIDES / "reminders.md")
    # When the only member starts, and the reports that it sends in the following minute.
    expected = {
        "2023-11-15T02:59:30Z": 1,  # the first start, on an empty database
        "2023-11-15T03:00:50Z": 0,  # a restart just after the report
        "2023-11-16T02:58:00Z": 0,
        "2023-11-16T02:59:30Z": 1,  # a restart just before it
        "2023-11-17T09:00:00Z": 1,  # the cluster was down at 03:00
        "2023-11-17T09:02:00Z": 0,
    }

    async def restarts(sim):
        await sim.open_database()
        reports = {}
        for number, start in enumerate(expected):
            await sim.sleep(datetime.fromisoformat(start).timestamp() - EPOCH_S - sim.now)
            member = await sim.add_member(f"member-{number}")
            await sim.sleep(60)
            if crashes:
                member.crash()
            else:
                await member.leave()
            reports[start] = capsys.readouterr().out.count("report of 03:00 UTC")
        return reports

    assert Simulation(Stage(kinds=lambda sim: [page.reports]), seed=seed).run(restarts) == expected


@pytest.mark.parametrize(
    ("error", "in_job", "in_step"), [(TypeError, 20, 20), (GrainError, 20, 1), (NonRetryableError, 1, 1)]
)
async def test_which_errors_are_retried(error, in_job, in_step):
    attempts = []

    async def fail(where: str) -> None:
        attempts.append(where)
        raise error("refused")

    class Failing(Grain):
        async def job(self) -> None:
            await fail("job")

        @workflow
        async def flow(self) -> None:
            await workflow.step("fail", fail, "step")

    async with Cluster("test", kinds=[Failing]) as cluster:
        await cluster.outbox.call(cluster.grain(Failing, "a").job)
        await cluster.grain(Failing, "a").flow.start()
        await cluster.pass_time(timedelta(days=1))

    assert (attempts.count("job"), attempts.count("step")) == (in_job, in_step)


async def test_job_key_merges_edits(capsys):
    page = definitions(GUIDES / "jobs.md")

    async with Cluster("test", kinds=[page.Article]) as cluster:
        for edits in (["draft 1", "draft 2", "draft 3"], ["final"]):
            for text in edits:
                await cluster.grain(page.Article, "tea").edit(text)
            await cluster.pass_time(timedelta(minutes=2))

    assert capsys.readouterr().out == "indexed draft 3\nindexed final\n"


async def test_unapproved_orders_are_not_billed():
    page = definitions(GUIDES / "workflows.md")

    async with Cluster("test", kinds=[page.Account, page.Order, page.Warehouse]) as cluster:
        ada = cluster.grain(page.Account, "ada")
        unapproved = await cluster.grain(page.Order, "18").fulfil.start(ada, 300)
        declined = await cluster.grain(page.Order, "19").fulfil.start(ada, 300)
        await declined.signal("approval", False)
        batch = await cluster.grain(page.Warehouse, "north").send_all.start(["1", "2"])

        await cluster.pass_time(timedelta(days=4))

        assert (await unapproved.status()).state == "failed"
        assert await declined.result() is None
        assert await ada.get() == 1000
        assert await batch.result() == ["label 1", "label 2"]


@pytest.mark.parametrize(
    ("during", "effects", "state"),
    [("opened", ["opened", "closed"], "cancelled"), ("counted", ["opened", "counted", "closed"], "done")],
)
async def test_running_step_finishes_before_cancellation(during, effects, state):
    page = definitions(GUIDES / "workflow-cancellation.md")
    printed = []

    async def cancel_meanwhile(text: str) -> None:
        if text == during:
            await cluster.workflow(workflow.run_id).cancel()
        printed.append(text)

    vars(page)["print"] = cancel_meanwhile
    async with Cluster("test", kinds=[page.Poll]) as cluster:
        run = await cluster.grain(page.Poll, "lunch").hold.start()
        await cluster.pass_time(timedelta(days=2))

        assert (printed, (await run.status()).state) == (effects, state)


def test_edit_without_patched_blocks(monkeypatch):
    page = definitions(GUIDES / "workflow-changes.md")
    monkeypatch.setattr(type(workflow), "patched", lambda self, name: True)

    with pytest.raises(WorkflowBlockedError, match="ada"):
        Simulation(Stage(kinds=lambda sim: page.deployed)).run(page.deploy_during_a_run)


async def test_limited_and_endless_recipes(capsys):
    page = definitions(GUIDES / "workflow-recipes.md")

    async with Cluster("test", kinds=[page.Crawler, page.Watcher]) as cluster:
        size = await cluster.grain(page.Crawler, "a").fetch("/news")
        run = await cluster.grain(page.Watcher, "a").watch.start("/news", 0)
        await cluster.pass_time(timedelta(hours=3.5))

        assert (size, (await run.status()).state) == (5, "waiting")
        assert capsys.readouterr().out == "/news has changed\n"


async def test_overlapping_scheduled_run_is_skipped():
    page = definitions(GUIDES / "workflow-recipes.md")

    async def download(url: str) -> int:
        raise ConnectionError("the first run holds its slot while it retries")

    vars(page)["download"] = download
    async with Cluster("test", kinds=[page.Mirror]) as cluster:
        await cluster.grain(page.Mirror, "eu").schedule()
        await cluster.pass_time(timedelta(hours=2.5))

        problems = [(await run.status()).problem async for run in cluster.runs(page.Mirror.copy, state="failed")]
        assert problems
        assert all("TimeoutError" in problem for problem in problems)


def test_callback_link_needs_its_own_secret():
    page = definitions(GUIDES / "workflow-recipes.md")

    with TestClient(page.app) as client:
        run = client.portal.call(client.app_state["cluster"].grain(page.Order, "17").fulfil.start)
        link = page.approval_link(run.id)
        forged = [link.replace("%2F17%2F", "%2F18%2F"), link[:-1], f"{link}é"]

        assert [client.post(one).status_code for one in forged] == [403, 403, 403]
        assert client.post(link).status_code == 200
        assert client.portal.call(run.result) is True
