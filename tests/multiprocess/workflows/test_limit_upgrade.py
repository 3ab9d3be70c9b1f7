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
