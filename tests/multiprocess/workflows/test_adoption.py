"""Runs in a cluster with a member of the previous release, which has no workflows but whose queues hold their jobs."""

import asyncio

import pytest

from dbgrains import Grain, workflow
from dbgrains.model.identity import key_form
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.jobs.job_member import Parcel, parcels
from tests.multiprocess.workflows.workflow_orders import Account, Sale, Sales
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

COUNT = 18
"""Enough runs to have some in the queues of each member."""


class Depot(Grain):
    """Only the last deployment hosts it, so no run finishes earlier."""

    async def shelf(self) -> str:
        return self.context.identity


class Courier(Grain):
    @workflow
    async def collect(self, seconds: int) -> str:
        await asyncio.sleep(seconds)
        return await self.context.grain(Depot, self.context.identity).shelf()


@pytest.fixture
async def url():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        yield redis.url


@pytest.fixture
async def old(url, tmp_path):
    released, module = environment_of(unpack(PREVIOUS, tmp_path)), "tests.multiprocess.jobs.job_member"
    async with await MemberProcess.start(module, "serve", url, environment=released, ready_timeout_s=90) as member:
        yield member


async def test_runs_finish_while_old_member_stays(url, old):
    async with parcels(url, [Account, Sale]) as new:
        await until(lambda: len(new.members) == 2, timeout=30)
        sales = Sales(new, COUNT)

        await sales.run()

        assert await sales.check(90) == []
        assert old.exit_code is None


async def test_runs_survive_deployment_without_workflows(url, old):
    async with parcels(url, [Parcel, Courier]) as new:
        await until(lambda: len(new.members) == 2, timeout=30)
        runs = [await new.grain(Courier, str(n)).collect.options(key="a").start(n % 6) for n in range(COUNT)]

    async with parcels(url) as observer:

        async def all_jobs_lack_a_host():
            store = observer.reminders.store
            jobs = [await store.of_grain(key_form("courier.collect", f"{n}/a")) for n in range(COUNT)]
            return all(job.read()[1].error for [job] in jobs)

        await until(all_jobs_lack_a_host, timeout=120)

    async with parcels(url, [Parcel, Courier, Depot]) as new:
        await old.terminate()

        assert [await new.workflow(run.id).result() for run in runs] == [str(n) for n in range(COUNT)]
