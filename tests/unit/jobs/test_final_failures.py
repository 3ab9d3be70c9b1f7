"""The errors that end a job or a step, and the calls that a failed job absorbs."""

from datetime import timedelta

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, GrainError, NonRetryableError, State, transaction, workflow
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
async def test_only_failed_job_warns_when_it_absorbs_call(decorate):
    class Article(Grain, transactional=False):
        text = State(str, default="")

        @decorate
        async def edit(self, replaced: str = "") -> str:
            if replaced:
                await self.outbox.cancel(replaced)
            return await self.outbox.options(key="index").call_later(60, self.index)

        async def index(self) -> None:
            raise NonRetryableError("no index")

    with capture_logs() as lines:
        async with Cluster("wiki", kinds=[Article]) as cluster:
            article = cluster.grain(Article, "home")
            job = await article.edit()
            assert await article.edit() == job
            await cluster.pass_time(HOUR)

            assert await article.edit() == job
            assert await cluster.outbox.status(job) == "failed"
            assert await article.edit(replaced=job) != job

    assert [one.get("job") for one in lines if "failed job has its key" in one["event"]] == [job]
