"""A sender's stored jobs are bounded, and a dead receiver cannot use the share of the others."""

import asyncio
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from dbgrains import Grain, NonRetryableError, OverloadedError
from dbgrains.jobs.queue import capacity
from dbgrains.jobs.queue.store import FullReminderStore
from tests.simulation.jobs.cluster import simulate


class Mailbox(Grain):
    async def receive(self) -> None:
        raise NonRetryableError("no such mailbox")


class Mailer(Grain):
    async def send(self, address: str, count: int, delay_s: float = 3600) -> list[str]:
        """Returns the jobs that were stored before the first rejection."""
        jobs = []
        for _ in range(count):
            try:
                job = await self.outbox.options().call_later(delay_s, self.context.grain(Mailbox, address).receive)
            except OverloadedError:
                break
            jobs.append(job)
        return jobs


@pytest.fixture(autouse=True)
def low_limits():
    with patch.multiple(capacity, STORED_MAX=16, JOBS_PER_COUNT=1):
        yield


def run(main):
    simulate(lambda _, client: client.process.run(main(client.cluster)), [Mailbox, Mailer], members=1)


def test_each_dead_receiver_gets_half_of_the_rest():
    async def main(cluster):
        mailer = cluster.grain(Mailer, "main")

        assert [len(await mailer.send(address, 20)) for address in "abcdef"] == [8, 4, 2, 1, 1, 0]

    run(main)


def test_failed_jobs_count_until_they_are_removed():
    async def main(cluster):
        mailer = cluster.grain(Mailer, "main")
        jobs = await mailer.send("dead", 20, delay_s=0)
        await asyncio.sleep(60)

        assert [await cluster.outbox.status(job) for job in jobs] == ["failed"] * 8
        assert not await mailer.send("dead", 1)
        await cluster.outbox.cancel(jobs[0])
        assert len(await mailer.send("dead", 20)) == 1
        assert await mailer.send("healthy", 1)

    with capture_logs() as logs:
        run(main)

    warning = next(line for line in logs if line["event"] == "an outbox is over half full")
    assert (warning["grain"], warning["free"]) == ("mailer/main", 8)


def test_error_names_the_receiver_and_the_remedy():
    async def main(cluster):
        with pytest.raises(OverloadedError, match=r"8 jobs for mailbox/a .* only 8 of 16 are free.*--give-up-failed"):
            for _ in range(9):
                await cluster.outbox.call_later(3600, cluster.grain(Mailbox, "a").receive)

    run(main)


def test_entries_are_scanned_only_above_half_and_not_for_each_rejection():
    async def main(cluster):
        mailer = cluster.grain(Mailer, "main")
        await mailer.send("dead", 8)
        assert scans.call_count == 0

        for _ in range(5):
            assert not await mailer.send("dead", 1)
        assert scans.call_count == 1

    scan = FullReminderStore._count_by_receiver
    with patch.object(FullReminderStore, "_count_by_receiver", autospec=True, side_effect=scan) as scans:
        run(main)


def test_new_member_soon_rejects_a_dead_receiver_although_no_job_is_sampled():
    async def main(cluster):
        assert len(await cluster.grain(Mailer, "main").send("dead", 100)) == capacity.FIRST_COUNT - 1

    with patch.multiple(capacity, STORED_MAX=60, JOBS_PER_COUNT=10**9):
        run(main)
