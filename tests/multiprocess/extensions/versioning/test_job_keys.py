"""Job keys and keyed methods through a rolling upgrade from the previous release, and its rollback."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import job_keys_member
from tests.multiprocess.extensions.versioning.job_keys_member import Article, Editor, Search, wiki
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(600)]

LATER_S = 3600

NEXT_RELEASE_S = 8
"""A delay after which the next deployment has usually ended. The test also passes if it has not."""


class Author:
    """Stores jobs, and knows what its search grain must have done in the end."""

    def __init__(self, client, name):
        self._client, self._name = client, name
        self._article, self._search = client.grain(Article, name), client.grain(Search, name)
        self._expected, self._jobs, self._waiting = [], [], None

    async def work(self, stage):
        """What both releases do alike."""
        job = await self._article.edit("waiting", "index", stage, LATER_S)
        self._waiting = self._waiting or job
        assert (job, await self._client.outbox.status(job)) == (self._waiting, "pending")

        for delay_s, text in ((0, f"{stage} now"), (NEXT_RELEASE_S, f"{stage} later")):
            self._jobs.append(await self._article.edit(text, "index", text, delay_s))
            self._expected.append(text)

        for _ in range(2):
            await self._client.grain(Editor, self._name, idempotency_key=stage).submit(stage)
        self._expected.append(stage)

    async def leave_new_jobs(self):
        """A job in its method's own entry, and a rerun."""
        self._jobs.append(await self._article.edit("waiting", "notify", "the edit", NEXT_RELEASE_S))
        await self._article.edit("slow", "index_slowly", "draft", 0)
        await until(self._search.has_started, 60)
        self._jobs.append(await self._article.edit("slow", "index_slowly", "final", NEXT_RELEASE_S))
        await self._search.finish()
        self._expected += ["notified of the edit", "draft", "final"]

    async def check(self):
        async def have_ended():
            is_idle = {await self._client.outbox.status(job) for job in self._jobs} == {None}
            return is_idle and len(await self._search.read()) >= len(self._expected)

        await until(have_ended, 120)
        assert sorted(await self._search.read()) == sorted(self._expected)
        assert await self._client.outbox.cancel(self._waiting)


@pytest.mark.parametrize("database", DATABASES)
async def test_keyed_jobs_merge_and_run_once_through_an_upgrade_and_its_rollback(tmp_path, database):
    environments = {"old": environment_of(unpack(PREVIOUS, tmp_path)), "new": None}
    async with AsyncExitStack() as stack:
        url, members = stack.enter_context(server_url(database)), {}

        async def deploy(node, release):
            if node in members:
                assert await members[node].terminate() == 0
            members[node] = await MemberProcess.start(
                job_keys_member.__name__, database, url, environment=environments[release], ready_timeout_s=120
            )
            stack.push_async_exit(members[node])

        await deploy("a", "old")
        client = await stack.enter_async_context(wiki(database, url, client=True))
        authors = [Author(client, str(number)) for number in range(8)]

        for stage, (node, release) in enumerate([("b", "old"), ("a", "new"), ("b", "new"), ("a", "old"), ("b", "old")]):
            await deploy(node, release)
            await asyncio.gather(*(author.work(f"stage {stage}") for author in authors))
            if (node, release) == ("b", "new"):
                await asyncio.gather(*(author.leave_new_jobs() for author in authors))

        await asyncio.gather(*(author.check() for author in authors))
