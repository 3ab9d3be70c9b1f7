"""Failed jobs stay stored, and stop their sender only at a second limit."""

import asyncio
from unittest.mock import patch

import pytest
from structlog.testing import capture_logs

from dbgrains import Grain, NonRetryableError, OverloadedError
from dbgrains.jobs.queue import capacity
from dbgrains.jobs.queue.store import FullReminderStore
from tests.simulation.jobs.cluster import simulate


class Mailer(Grain):
    async def send(self) -> None:
        raise NonRetryableError("no such mailbox")


@pytest.fixture(autouse=True)
def low_limits():
    with patch.multiple(capacity, PENDING_MAX=5, STORED_MAX=15, JOBS_PER_COUNT=1, CACHE_S=10):
        yield


def run(main):
    simulate(lambda _, client: client.process.run(main(client.cluster)), [Mailer], members=1)


async def send(cluster, count, delay_s=0):
    """Store jobs concurrently, and let those that are due fail."""
    mailer = cluster.grain(Mailer, "main")
    jobs = await asyncio.gather(*(cluster.outbox.options().call_later(delay_s, mailer.send) for _ in range(count)))
    await asyncio.sleep(2)
    return jobs


def test_failed_jobs_warn_and_then_fill_the_outbox():
    async def main(cluster):
        jobs = [job for _ in range(3) for job in await send(cluster, 5)]

        with pytest.raises(OverloadedError, match=r"15 jobs are pending or have failed.*--give-up-failed"):
            await send(cluster, 1)
        await cluster.outbox.cancel(jobs[0])
        await send(cluster, 1)

    with capture_logs() as logs:
        run(main)

    warning = next(line for line in logs if "--give-up-failed" in line.get("help", ""))
    assert (warning["grain"], warning["failed"]) == ("mailer/main", 5)


def test_failed_jobs_are_counted_once_and_only_at_the_limit():
    async def main(cluster):
        await send(cluster, 5)
        assert counts.call_count == 0

        await send(cluster, 3)
        await send(cluster, 1)
        assert counts.call_count == 1

    count_failed = FullReminderStore._count_failed
    with patch.object(FullReminderStore, "_count_failed", autospec=True, side_effect=count_failed) as counts:
        run(main)


def test_removed_failed_jobs_stop_raising_the_limit():
    async def main(cluster):
        failed = await send(cluster, 5)
        await send(cluster, 5, delay_s=3600)

        for job in failed:
            await cluster.outbox.cancel(job)
        await asyncio.sleep(capacity.CACHE_S)

        with pytest.raises(OverloadedError, match="5 jobs are pending, and"):
            await send(cluster, 1)

    run(main)
