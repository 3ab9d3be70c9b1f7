"""`SyncCluster.outbox`."""

from datetime import UTC, datetime, timedelta
from functools import partial

import pytest

from dbgrains import ConfigError, Grain, NonRetryableError, State, SyncCluster, Topics, workflow

HOUR = timedelta(hours=1)


class Tally(Grain, transactional=False):
    total = State(int, default=0)

    async def add(self, amount: int) -> int:
        await self.total.save(self.total.value + amount)
        return self.total.value

    async def fail(self) -> None:
        raise NonRetryableError("declined")

    @workflow
    async def give(self, other: "Tally", amount: int) -> int:
        return await other.add(amount)


@pytest.fixture
def cluster():
    with SyncCluster("shop", kinds=[Tally], extensions=[Topics(keep={"news": HOUR})]) as cluster:
        yield cluster


def total_after(cluster, time):
    cluster.run(cluster.cluster.reminders.pass_time(time))
    return cluster.grain(Tally, "ada").add(0)


def test_jobs_run_when_due(cluster):
    ada = cluster.grain(Tally, "ada")

    cluster.outbox.call(ada.add, 1)
    cluster.outbox.call_later(2 * HOUR, ada.add, amount=10)
    cluster.outbox.call_at(datetime.now(UTC) + 2 * HOUR, cluster.cluster.grain(Tally, "ada").add, 100)

    assert total_after(cluster, HOUR) == 1
    assert total_after(cluster, 2 * HOUR) == 111


def test_options_status_and_cancel(cluster):
    ada = cluster.grain(Tally, "ada")

    job = cluster.outbox.options(on_failure=partial(ada.add, 7)).call(ada.fail)

    assert total_after(cluster, HOUR) == 7
    assert cluster.outbox.status(job) == "failed"
    assert cluster.outbox.cancel(job)
    assert cluster.outbox.status(job) is None


def test_job_starts_workflow(cluster):
    give = cluster.grain(Tally, "bob").give.options(key="gift")

    cluster.outbox.call(give, cluster.grain(Tally, "ada"), 5)

    assert total_after(cluster, HOUR) == give.run.result() == 5


def test_publish(cluster):
    async def first_message():
        return await anext(cluster.cluster.messages("news", start="first"))

    cluster.outbox.publish("news", "open")

    assert cluster.run(first_message()).value == "open"


def test_outbox_outlives_close():
    with SyncCluster("shop", kinds=[Tally]) as cluster:
        outbox, add = cluster.outbox.options(attempts=1), cluster.grain(Tally, "ada").add

    with cluster:
        outbox.call(add, 3)

        assert total_after(cluster, HOUR) == 3


def test_other_callables_are_rejected(cluster):
    with pytest.raises(ConfigError, match="expected a method of a grain"):
        cluster.outbox.call(print)
    with pytest.raises(ConfigError, match="With a SyncCluster, use its own outbox"):
        cluster.cluster.outbox.call(cluster.grain(Tally, "ada").add, 1)
