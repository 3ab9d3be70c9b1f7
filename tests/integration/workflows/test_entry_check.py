"""The check before a deployment finds the reminders and jobs that could not run, in a database and in its export."""

from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, NonRetryableError, State, workflow
from dbgrains.backends.redis.identity import RedisIdentityStorage
from dbgrains.backup.databases import RedisExportBackend
from dbgrains.backup.export import export_grains
from dbgrains.backup.file_format import ExportWriter, Head
from dbgrains.backup.queue_entries import EntriesInDatabase, EntriesInExport
from dbgrains.testing import EmbeddedRedis
from dbgrains.testing.waiting import until
from dbgrains.workflows.checks.check import RunChecker
from dbgrains.workflows.checks.entry_check import EntryChecker
from tests.support.old_steps import fail_after_a_step

DAY = timedelta(days=1)


class Billing(Grain, transactional=False):
    plan = State(str, default="")

    async def schedule(self) -> None:
        await self.reminders.set("nightly", self.charge, cron="0 3 * * *")
        await self.reminders.set("weekly", self.remind, cron="0 3 * * 1")
        await self.outbox.call_later(DAY, self.charge)
        await self.outbox.options(on_failure=self.apologize).call_later(DAY, self.mail)

    @workflow
    async def charge(self) -> None: ...

    async def remind(self) -> None: ...

    async def mail(self) -> None: ...

    async def apologize(self) -> None: ...

    async def refuse(self) -> None:
        raise NonRetryableError("no")

    async def dun(self) -> None:
        await fail_after_a_step(self)


class Emptied(Grain, kind="billing"):
    async def schedule(self) -> None: ...


class AllWorkflows(Grain, kind="billing"):
    @workflow
    async def charge(self) -> None: ...

    @workflow
    async def remind(self) -> None: ...

    @workflow
    async def mail(self) -> None: ...

    @workflow
    async def apologize(self) -> None: ...

    @workflow
    async def dun(self) -> None: ...


class Other(Grain):
    async def ping(self) -> None: ...


async def store_entries(url):
    async with Cluster("shop", kinds=[Billing], redis=url) as cluster:
        billing, outbox = cluster.grain(Billing, "ada"), cluster.outbox
        await billing.schedule()
        failed, _ = [await outbox.options().call(method) for method in (billing.refuse, billing.dun)]

        async def have_settled():
            errors = [one.read()[1].error for one in await cluster.reminders.store.of_grain("billing/ada")]
            return await outbox.status(failed) == "failed" and any("next step" in error for error in errors)

        await until(have_settled)


async def problems_with(kind, entries):
    program = Cluster("shop", kinds=[kind])
    checker = EntryChecker(program, RunChecker(program).hosts, entries)
    return sorted([(one.outcome, one.role, one.calls) async for one in checker.problems()])


@pytest.mark.slow
async def test_entries_are_checked_against_program(tmp_path):
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        await store_entries(redis.url)
        backend = RedisExportBackend("shop", RedisIdentityStorage(redis.url))
        await backend.open(is_new=False)
        try:
            with ExportWriter(tmp_path / "shop.jsonl", Head(1, "shop")) as writer:
                await export_grains(backend, writer, "billing", on_progress=lambda _: None)
            for entries in (EntriesInDatabase(backend, ()), EntriesInExport(tmp_path / "shop.jsonl")):
                assert await problems_with(Billing, entries) == [("has_steps", "job", "billing.dun")]
                assert await problems_with(AllWorkflows, entries) == [("has_steps", "job", "billing.dun")]
                assert await problems_with(Emptied, entries) == [
                    ("has_steps", "job", "billing.dun"),
                    ("missing", "failure handler", "billing.apologize"),
                    ("missing", "job", "billing.charge"),
                    ("missing", "job", "billing.mail"),
                    ("missing", "reminder", "billing.charge"),
                    ("missing", "reminder", "billing.remind"),
                ]
                assert [one for one in await problems_with(Other, entries) if one[0] != "unhosted"] == [
                    ("has_steps", "job", "billing.dun"),
                    ("missing", "job", "billing.charge"),
                ]
        finally:
            await backend.close()
