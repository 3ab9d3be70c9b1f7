"""A signal that 0.5.0 has skipped stays skipped. One that is skipped after the upgrade arrives with the fix."""

import os
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.released.packages import environment_of, unpack

PROGRAM = """
import asyncio, sys
from dbgrains import *
from dbgrains.testing.waiting import until

dsn, type_name, *values = sys.argv[1:]
Vote = {"int": int, "str": str}[type_name]

class Poll(Grain):
    @workflow
    async def count(self) -> list[str]:
        return [await workflow.wait("vote", Vote) for _ in range(2)]

async def main():
    states = PostgresStateStore(dsn)
    async with Cluster("shop", kinds=[Poll], extensions=[states, Reminders(states.reminder_store())]) as cluster:
        run = await cluster.grain(Poll, "may").count.options(key="only").start()
        for value in values:
            await run.signal("vote", value)

        async def is_done():  # unlike `result`, `status` does not resume a run
            return (await run.status()).state == "done"

        if not values:
            await until(is_done)
            print(">", await run.result())
        status = await run.status()
        print(">", status.state, status.problem.partition(".")[0])

asyncio.run(main())
"""


def output_of(*arguments, environment=()):
    command = [sys.executable, "-c", PROGRAM, *arguments]
    output = subprocess.check_output(command, env=os.environ | dict(environment), text=True, timeout=120)
    return [line.removeprefix("> ").strip() for line in output.splitlines() if line.startswith("> ")]


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
def test_fix_delivers_only_signals_after_upgrade(tmp_path):
    released = environment_of(unpack("0.5.0", tmp_path))
    with PostgresServer() as server:
        assert output_of(server.dsn, "int", "ada", environment=released) == ["waiting"]
        assert output_of(server.dsn, "int", "bob", "eve") == ["waiting a stored signal 'vote' is not a valid int"]
        assert output_of(server.dsn, "str") == ["['bob', 'eve']", "done"]
