"""The errors that end a job or a step, and what follows them."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, GrainError, NonRetryableError, State, transaction, workflow
from dbgrains.jobs.queue.job_entries import write_progress
from dbgrains.testing import cluster_of

HOUR = timedelta(hours=1)


@pytest.mark.gate
@pytest.mark.parametrize(("other", "expected"), [(NonRetryableError, 1), (GrainError, 2), (ConnectionError, 2)])
async def test_group_is_retried_unless_all_errors_are_final(other, expected):
    attempts = []

    async def invite(caller: str) -> None:
        attempts.append(caller)
        raise ExceptionGroup("guests", [NonRetryableError("ada"), ExceptionGroup("family", [other("bob")])])

    class Party(Grain):
        async def invite(self, caller: str = "reminder") -> None:
            await invite(caller)

        async def delegate(self) -> None:
            await self.context.grain(Party, "june").invite("nested call")

        async def schedule(self) -> None:
            await self.reminders.set("invite", self.invite, after=1, attempts=2)
            await self.outbox.options(attempts=2).call(self.invite, "job")
            await self.outbox.options(attempts=2).call(self.delegate)

        @workflow
        async def plan(self) -> str:
            with pytest.raises(ExceptionGroup):
                await workflow.options(attempts=2).step("function", invite, "function step")
            with pytest.raises(GrainError) as raised:
                await workflow.options(attempts=2).step("call", self.invite, "call step")
            return f"{raised.value.code} {raised.value.type_name}"

    async with cluster_of(2, kinds=[Party]) as fixture:
        party = fixture.members[0].grain(Party, "may")
        await party.schedule()
        run = await party.plan.start()
        await fixture.members[0].pass_time(HOUR)

        assert await run.result() == "failed ExceptionGroup"
    assert sorted(attempts) == sorted(["reminder", "job", "nested call", "function step", "call step"] * expected)


@pytest.mark.parametrize("decorate", [transaction, lambda method: method])
async def test_failed_job_does_not_swallow_later_ones_and_can_be_retried(decorate):
    indexed, handled, is_down = [], [], True

    class Article(Grain, transactional=False):
        text = State(str, default="")

        @decorate
        async def edit(self, text: str) -> str:
            outbox = self.outbox.options(key="index", on_failure=partial(self.report, text))
            return await outbox.call_later(60, self.index, text)

        async def index(self, text: str) -> None:
            if is_down:
                raise NonRetryableError("no index")
            indexed.append(text)

        async def report(self, text: str) -> None:
            handled.append(text)

    async with Cluster("wiki", kinds=[Article]) as cluster:
        article = cluster.grain(Article, "home")
        job = await article.edit("first")
        await cluster.pass_time(HOUR)
        is_down = False

        assert job != await article.edit("second") == await article.edit("absorbed")
        await cluster.pass_time(HOUR)
        assert (indexed, handled, await cluster.outbox.status(job)) == (["second"], ["first"], "failed")

        (entry,) = await cluster.reminders.store.of_grain("article/home")
        await write_progress(cluster.reminders.store, entry, entry.read()[1].restarted(), entry.due_us)
        await cluster.pass_time(HOUR)
        assert (indexed, handled, await cluster.outbox.status(job)) == (["second", "first"], ["first"], None)


@pytest.mark.parametrize(
    ("error", "options", "nights", "reports"),
    [
        (ConnectionError, {}, [2, 3], 1),
        (ConnectionError, {"missed": "all"}, [1, 2, 3], 1),
        (ConnectionError, {"times": 1}, [], 0),
        (NonRetryableError, {}, [], 0),
    ],
)
async def test_recurring_reminder_outlives_one_bad_night(error, options, nights, reports):
    sent, is_down = [], True

    class Report(Grain):
        async def start(self) -> None:
            await self.reminders.set("nightly", self.send, every=24 * HOUR, **options)

        async def send(self, due: datetime) -> None:
            if is_down:
                raise error("the mail server is down")
            sent.append(round((due - started) / (24 * HOUR)))

    with capture_logs() as lines:
        async with Cluster("sales", kinds=[Report]) as cluster:
            started = datetime.now(UTC)
            await cluster.grain(Report, "a").start()
            await cluster.pass_time(34 * HOUR)
            is_down = False
            await cluster.pass_time(39 * HOUR)

    assert sent == nights
    assert sum("has used up its attempts" in one["event"] for one in lines) == reports
    assert any("failed for good" in one["event"] for one in lines) == (not nights)
