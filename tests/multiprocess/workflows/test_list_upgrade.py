"""Runs are listed by time during an upgrade, and the previous release still finds and counts them."""

import asyncio
import json
import os
import subprocess
import sys
from contextlib import AsyncExitStack
from datetime import UTC, datetime

import pytest

from dbgrains import GrainError, __version__
from dbgrains.testing.member_process import MemberProcess
from dbgrains.workflows.operations.client import RunInspector
from dbgrains.workflows.operations.selection import Selection
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.multiprocess.workflows import travel_member
from tests.multiprocess.workflows.travel_member import Trip, agency
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


@pytest.mark.parametrize("database", DATABASES)
async def test_failed_runs_are_sorted_during_an_upgrade(database, tmp_path):
    old = environment_of(unpack(PREVIOUS, tmp_path))

    async def start_member(environment):
        member = await MemberProcess.start(
            travel_member.__name__, database, url, environment=environment, ready_timeout_s=120
        )
        await stack.enter_async_context(member)

    async def fail(identities):
        """Returns the ids of the runs, latest first."""
        ids = []
        for identity in identities:
            run = await client.grain(Trip, identity).insure.start(f"{PREVIOUS} {__version__}")
            with pytest.raises(GrainError):
                await run.result()
            ids.insert(0, run.id)
        return ids

    async def listed(since):
        selection = Selection(workflow="", states=("failed",), since=since, latest_first=True)
        return [row.id for row in await selection.rows(RunInspector(client, 60), 50)]

    async def old_command(*arguments):
        command = [sys.executable, "-m", "dbgrains", "workflows", *arguments, "--json", "--timeout", "60"]
        command += [f"--{database}", url, "--cluster", "travel"]
        done = await asyncio.to_thread(subprocess.run, command, env=os.environ | old, capture_output=True)
        return json.loads(done.stdout)

    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url(database))
        await start_member(old)
        client = await stack.enter_async_context(agency(database, url, client=True))
        earlier = await fail("x")
        since = datetime.now(UTC)
        recent = await fail("mza")
        assert await listed(since) == recent

        await start_member(None)
        await until(lambda: len(client.members) == 2, 60)
        recent = await fail("kcyb") + recent

        assert await listed(since) == recent
        assert await listed(None) == recent + earlier
        assert (await old_command())["trip.insure"]["failed"] == 8
        assert {row["id"] for row in await old_command("trip.insure", "--state", "failed")} == {*recent, *earlier}
