"""Each built-in store counts a grain's entries by their receiver."""

import pytest

from dbgrains import Cluster
from dbgrains.jobs.queue.job_entries import new_job
from dbgrains.jobs.queue.rules import JobOptions, Plan, StoredCall
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import PAGE_MAX
from tests.conformance.support.accounts import Account


@pytest.fixture(params=["memory", "redis", "postgres"])
def database(request):
    if request.param == "redis":
        return {"redis": request.getfixturevalue("valkey").url}
    return {} if request.param == "memory" else {"postgres": request.getfixturevalue("postgres").dsn}


async def test_entries_are_counted_by_receiver(database):
    with_handler = StoredCall("account/bob%22", "buy", options=JobOptions(on_failure=StoredCall("account/cy", "buy")))
    calls = [*[with_handler] * (PAGE_MAX + 1), StoredCall("account/ada", "buy")]
    plans = [*(new_job("account/ada", call, "")[1].as_text() for call in calls), Plan("buy").as_text(), "damaged"]

    async with Cluster("counting", kinds=[Account], **database) as cluster:
        store = REMINDERS.require(cluster).store
        for name, plan in enumerate(plans):
            await store.set("account/ada", str(name), plan, due_us=None, delay_us=10**10, keep=False)

        assert await store._count_by_receiver("account/ada") == {"account/bob%22": PAGE_MAX + 1, "account/ada": 3}
        assert await store._count_by_receiver("account/cy") == {}
