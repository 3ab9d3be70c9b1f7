"""Each release deletes the expired runs of the other, and keeps the results that their parents need."""

from contextlib import AsyncExitStack

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.support.commands import run
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.multiprocess.workflows import expiry_member
from tests.multiprocess.workflows.expiry_member import Quote, shop
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


@pytest.mark.parametrize("database", DATABASES)
async def test_runs_expire_through_an_upgrade_and_a_rollback(database, tmp_path):
    old, parents = environment_of(unpack(PREVIOUS, tmp_path)), []

    async def start_member(environment):
        member = await MemberProcess.start(
            expiry_member.__name__, database, url, environment=environment, ready_timeout_s=120
        )
        return await stack.enter_async_context(member)

    async def end_runs(stage):
        for number in range(12):
            await client.grain(Quote, f"{stage}-{number}").price.options(key="k")()

    async def add_parents(stage):
        """Half of the runs get a parent after their end, which must void their deletion by a queue."""
        for number in range(6):
            quote = client.grain(Quote, f"{stage}-{number}")
            parents.append((quote, await quote.read_later.start()))

    async def have_expired():
        return await client.runs(Quote.price).count() == 0

    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url(database))
        first = await start_member(old)
        client = await stack.enter_async_context(shop(database, url, client=True))
        await end_runs("old")
        second = await start_member(None)
        await until(lambda: len(client.members) == 2, 60)
        await end_runs("mixed")
        await add_parents("mixed")
        await until(have_expired, 60)

        await end_runs("upgraded")
        assert await first.terminate() == 0
        await until(have_expired, 60)

        await start_member(old)
        await end_runs("rolled-back")
        assert await second.terminate() == 0
        await add_parents("rolled-back")
        await until(have_expired, 60)

        for quote, parent in parents:
            await parent.signal("read", True)
            assert await parent.result() == quote.cluster_identity.identity


async def test_stored_run_of_0_5_0_expires(tmp_path):
    old = environment_of(unpack("0.5.0", tmp_path))

    async def has_expired():
        return await cluster.runs(Quote.price).count() == 0

    with server_url("redis") as url:
        starting = MemberProcess.start(expiry_member.__name__, "redis", url, environment=old, ready_timeout_s=120)
        async with await starting as member:
            code, _, errors = await run("call", "quote/1", "price", "--redis", url, "--cluster", "quotes", **old)
            assert code == 0, errors
            assert await member.terminate() == 0

        async with shop("redis", url) as cluster:
            await until(has_expired, 60)
