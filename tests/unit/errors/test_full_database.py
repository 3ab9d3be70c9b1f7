"""Only the database's own error exempts a job from its limit of attempts."""

from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, GrainError, StorageUnavailableError
from dbgrains.errors.full_database import DISK_IS_FULL, MEMORY_IS_FULL


@pytest.mark.parametrize(
    ("identity", "error", "status"),
    [
        ("ada", StorageUnavailableError(MEMORY_IS_FULL), "pending"),
        ("ada", StorageUnavailableError(DISK_IS_FULL), "pending"),
        ("ada", ValueError(f"invalid title: {MEMORY_IS_FULL}"), "failed"),
        ("ada", GrainError(MEMORY_IS_FULL), "failed"),
        (MEMORY_IS_FULL, ValueError("invalid title"), "failed"),
    ],
    ids=["database", "full disk", "exception", "grain error", "identity"],
)
async def test_quoted_error_counts_as_attempt(identity, error, status):
    class Ticket(Grain):
        async def file(self) -> None:
            raise error

    async with Cluster("test", kinds=[Ticket]) as cluster:
        job = await cluster.outbox.options(attempts=1).call(cluster.grain(Ticket, identity).file)
        await cluster.reminders.pass_time(timedelta(seconds=5))

        assert await cluster.outbox.status(job) == status
