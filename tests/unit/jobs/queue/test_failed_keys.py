"""Moving a failed job out of the entry of its key."""

from dbgrains import Cluster, Grain, GrainError
from dbgrains.jobs.queue.failed_keys import free_key
from dbgrains.jobs.queue.job_entries import find_job, parse_job_id, write_progress
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import NEVER_US
from dbgrains.testing import until


class Report(Grain):
    async def send(self) -> None:
        raise GrainError("no recipient")


async def test_caller_with_an_outdated_entry_keeps_the_copy_of_another(monkeypatch):
    async with Cluster("reports", kinds=[Report]) as cluster:
        store = REMINDERS.require(cluster).store
        job = await cluster.outbox.options(key="nightly", attempts=1).call(cluster.grain(Report, "a").send)

        async def has_failed():
            return await cluster.outbox.status(job) == "failed"

        await until(has_failed)
        outdated = await find_job(store, parse_job_id(job))
        await write_progress(store, outdated, outdated.read()[1], NEVER_US)

        async def find_and_let_another_move(*arguments):
            monkeypatch.undo()
            await free_key(store, found := await find_job(*arguments))
            return found

        monkeypatch.setattr("dbgrains.jobs.queue.failed_keys.find_job", find_and_let_another_move)
        await free_key(store, outdated)

        assert await store.get(outdated.grain, outdated.name) is None
        assert await has_failed()
