"""0.6.0 retries a step that raises a group of `NonRetryableError`s. Each release replays the other's decision."""

import os
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.released.packages import environment_of, unpack

PROGRAM = """
import asyncio, sys
from dbgrains import *

async def invite() -> None:
    print("> attempt")
    raise ExceptionGroup("guests", [NonRetryableError("invalid address")])

class Party(Grain):
    async def invite(self) -> None:
        await invite()

    @workflow
    async def plan(self) -> int:
        caught = 0
        for _ in range(3):
            await workflow.wait("continue")
            for function in (invite, self.invite):
                try:
                    await workflow.options(attempts=2, retry_interval=1).step("invite", function)
                except* GrainError:
                    caught += 1
        return caught

async def main():
    async with Cluster("site", kinds=[Party], postgres=sys.argv[1]) as cluster:
        run = await cluster.grain(Party, "may").plan.options(key="a").start()
        await run.signal("continue")
        await cluster.pass_time(60)
        state = (await run.status()).state
        print(">", await run.result() if state == "done" else state)

asyncio.run(main())
"""


def output_of(dsn, environment):
    output = subprocess.check_output(
        [sys.executable, "-P", "-c", PROGRAM, dsn], env=os.environ | environment, text=True, timeout=120
    )
    return [line.removeprefix("> ") for line in output.splitlines() if line.startswith("> ")]


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
def test_run_continues_after_upgrade_and_rollback(tmp_path):
    old = environment_of(unpack("0.6.0", tmp_path))
    with PostgresServer() as server:
        assert output_of(server.dsn, old) == [*["attempt"] * 4, "waiting"]
        assert output_of(server.dsn, {}) == [*["attempt"] * 2, "waiting"]
        assert output_of(server.dsn, old) == [*["attempt"] * 4, "6"]
