"""`keep_failed`, `retry_interval` and `run_id`."""

from datetime import timedelta

import pytest

from dbgrains import Cluster, ConfigError, Grain, GrainError, workflow
from tests.unit.workflows.shop import effects

HOUR = timedelta(hours=1)


async def connect() -> None:
    effects.append("connect")
    raise OSError("down")


class Import(Grain):
    async def connect(self) -> None:
        await connect()

    @workflow(keep=HOUR, keep_failed=5 * HOUR)
    async def expiring(self) -> None:
        raise GrainError("declined")

    @workflow(keep=HOUR)
    async def lasting(self) -> None:
        raise GrainError("declined")

    @workflow
    async def poll(self, is_call: bool) -> None:
        await workflow.options(attempts=3, retry_interval=2 * HOUR).step("poll", self.connect if is_call else connect)

    @workflow
    async def ids(self) -> list[str]:
        return [workflow.run_id, await workflow.step("in a thread", lambda: workflow.run_id)]


@pytest.fixture
async def cluster():
    async with Cluster("test", kinds=[Import]) as cluster:
        yield cluster


@pytest.mark.slow
async def test_failed_runs_expire_only_with_keep_failed(cluster):
    await cluster.grain(Import, "a").expiring.start()
    await cluster.grain(Import, "a").lasting.start()

    await cluster.reminders.pass_time(4 * HOUR)
    assert await cluster.runs(Import.expiring, state="failed").count() == 1
    await cluster.reminders.pass_time(2 * HOUR)
    assert await cluster.runs(Import.expiring).count() == 0
    assert await cluster.runs(Import.lasting, state="failed").count() == 1


@pytest.mark.parametrize("is_call", [False, True])
async def test_retry_interval_replaces_backoff(cluster, is_call):
    run = await cluster.grain(Import, "a").poll.start(is_call)

    for attempts, hours in enumerate([1.9, 2, 0.2], 1):
        await cluster.reminders.pass_time(hours * HOUR)
        assert len(effects) == attempts
    assert (await run.status()).state == "failed"


async def test_method_and_steps_see_their_run(cluster):
    run = await cluster.grain(Import, "a").ids.start()

    assert await run.result() == [run.id, run.id]
    with pytest.raises(ConfigError, match="only available"):
        _ = workflow.run_id


@pytest.mark.parametrize("value", [timedelta(0), -HOUR, "1h", float("nan")])
def test_bad_duration_is_named(value):
    with pytest.raises(ConfigError, match="keep_failed is"):
        workflow(keep_failed=value)
    with pytest.raises(ConfigError, match="retry_interval is"):
        workflow.options(retry_interval=value)
