"""The limits of a group on real databases: through `kill -9`, a handover, and beside the previous release."""

import time
from collections import Counter
from contextlib import AsyncExitStack, asynccontextmanager

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.jobs import group_member
from tests.multiprocess.jobs.group_member import Endpoint, webhooks
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


class Site:
    def __init__(self, stack, url, log):
        self._stack, self.url, self._log = stack, url, log
        self._kills = []
        log.touch()

    async def start_member(self, environment=None):
        arguments = group_member.__name__, self.url, str(self._log)
        member = await MemberProcess.start(*arguments, environment=environment, ready_timeout_s=120)
        return await self._stack.enter_async_context(member)

    async def connect(self, members):
        self.client = await self._stack.enter_async_context(webhooks(self.url, client=True))
        await until(lambda: len(self.client.members) == members, timeout=60)

    async def send(self, jobs, seconds):
        outbox = self.client.outbox.options(group="acme", concurrency=5, per_second=6)
        return [await outbox.call(self.client.grain(Endpoint, str(job)).deliver, seconds) for job in jobs]

    async def kill(self, member):
        member.kill()
        self._kills.append((time.monotonic(), str(member.pid), "kill", ""))
        await member.wait(10)

    async def wait_for(self, jobs):
        async def have_succeeded():
            return {await self.client.outbox.status(job) for job in jobs} == {None}

        await until(have_succeeded, timeout=150)

    def events(self):
        lines = (line.split() for line in self._log.read_text().split("\n")[:-1])
        return sorted([*((float(at), *rest) for at, *rest in lines), *self._kills])

    def jobs(self, wanted):
        return {job for _, _, event, job in self.events() if event == wanted}

    def most_running(self):
        running, most = Counter(), 0
        for _, pid, event, _ in self.events():
            running[pid] = 0 if event == "kill" else max(0, running[pid] + (1 if event == "start" else -1))
            most = max(most, running.total())
        return most

    def busiest_second(self):
        starts = [at for at, _, event, _ in self.events() if event == "start"]
        return max(sum(first <= at < first + 0.99 for at in starts) for first in starts)


@asynccontextmanager
async def site_on(database, tmp_path):
    async with AsyncExitStack() as stack:
        yield Site(stack, stack.enter_context(server_url(database)), tmp_path / "attempts")


@pytest.mark.parametrize("database", DATABASES)
async def test_group_limits_hold_through_kills_and_a_handover(database, tmp_path):
    async with site_on(database, tmp_path) as site:
        first = await site.start_member()
        await site.connect(members=1)
        jobs = await site.send(range(2), seconds=8)  # so the first member has the limit
        await until(lambda: site.jobs("start"), timeout=60)
        second = await site.start_member()
        await site.start_member()
        await until(lambda: len(site.client.members) == 3, timeout=60)
        jobs += await site.send(range(2, 6), seconds=4) + await site.send(range(6, 90), seconds=0.5)

        await until(lambda: len(site.jobs("start")) >= 8, timeout=60)
        await site.kill(first)
        await until(lambda: len(site.jobs("end")) >= 35, timeout=120)
        assert await second.terminate() == 0

        await until(lambda: len(site.jobs("end")) == 90, timeout=150)
        await site.wait_for(jobs)
        assert site.most_running() == 5
        assert site.busiest_second() <= 6


async def test_limited_jobs_run_beside_and_after_a_member_that_ignores_limits(tmp_path):
    async with site_on("redis", tmp_path) as site:
        old = await site.start_member(environment_of(unpack("0.11.0", tmp_path)))
        new = await site.start_member()
        await site.connect(members=2)
        await site.wait_for(await site.send(range(30), seconds=0.1))
        assert {pid for _, pid, _, _ in site.events()} == {str(old.pid), str(new.pid)}

        jobs = await site.send(range(30, 60), seconds=0.5)
        assert await new.terminate() == 0

        await until(lambda: len(site.jobs("end")) == 60, timeout=150)
        await site.wait_for(jobs)
