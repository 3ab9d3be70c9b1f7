"""`workflow.limit` holds while its runs move between members of the previous release and of the checkout."""

import asyncio
from contextlib import AsyncExitStack

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.support.databases import server_url
from tests.multiprocess.workflows import limit_member
from tests.multiprocess.workflows.limit_member import Dock, harbor
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


async def test_limit_holds_beside_old_member(tmp_path):
    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url("redis"))

        async def start(environment=None):
            member = await MemberProcess.start(limit_member.__name__, url, environment=environment, ready_timeout_s=120)
            return await stack.enter_async_context(member)

        async def finish(runs):
            await asyncio.gather(*(run.signal("done") for run in runs))
            return {await run.result() for run in runs}

        async def is_done(run):
            return (await run.status()).state == "done"

        old, new = await start(environment_of(unpack(PREVIOUS, tmp_path))), await start()
        client = await stack.enter_async_context(harbor(url, client=True))
        dock = client.grain(Dock, "1")
        await until(lambda: len(client.members) == 2, timeout=60)
        assert await finish([await dock.unload.start() for _ in range(20)]) == {1}

        # The old member takes over the runs and the limit, and then hands them back.
        runs = [await dock.unload.start() for _ in range(12)]
        assert await new.terminate() == 0
        await asyncio.gather(*(run.signal("done") for run in runs))
        await start()
        assert await old.terminate() == 0

        for run in runs:
            await until(lambda run=run: is_done(run), timeout=150)
        assert {await run.result() for run in runs} == {1}


@pytest.mark.parametrize("is_rollback", [False, True], ids=["upgrade", "rollback"])
async def test_retries_in_a_limit_resume_on_the_other_release(tmp_path, is_rollback):
    """The first release leaves runs in a backoff, after retries, and before their block. The checkout also leaves
    retries that wait for the rate.
    """
    first, second = environment_of(unpack(PREVIOUS, tmp_path)), None
    if is_rollback:
        first, second = second, first
    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url("redis"))

        async def start(environment):
            member = await MemberProcess.start(limit_member.__name__, url, environment=environment, ready_timeout_s=120)
            return await stack.enter_async_context(member)

        async def has_retried(dock, attempts):
            return await dock.count(0) >= attempts

        async def waits_for_rate(run):
            return "pilot" in (await run.status()).problem

        member = await start(first)
        client = await stack.enter_async_context(harbor(url, client=True))
        docks = [client.grain(Dock, str(number)) for number in range(6)]
        failures = [1, 5, 5, 5, 0, 0]
        runs = [await dock.moor.start(count) for dock, count in zip(docks, failures, strict=True)]
        await until(lambda: has_retried(docks[0], 2), timeout=60)
        await until(lambda: has_retried(docks[1], 2), timeout=60)
        if is_rollback:
            await until(lambda: waits_for_rate(runs[1]), timeout=60)
        assert await member.terminate() == 0

        await start(second)
        await asyncio.gather(*(run.signal("done") for run in runs))
        async with asyncio.timeout(150):
            assert [await run.result() for run in runs] == [count + 1 for count in failures]
