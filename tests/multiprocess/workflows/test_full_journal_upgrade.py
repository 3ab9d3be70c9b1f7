"""Runs whose journals 0.4.0 has filled finish or clean up after an upgrade."""

import os
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.released.packages import environment_of, unpack

PROGRAM = """
import asyncio, sys
from contextlib import suppress
from dbgrains import *
from dbgrains.workflows import records

records.ENTRIES_MAX = 10
is_old = sys.argv[2] == "old"

async def send() -> None:
    if is_old:
        raise ConnectionError

class Report(Grain):
    @workflow
    async def mail(self) -> None:
        await asyncio.gather(*(workflow.step(f"send {number}", send) for number in range(5)))

    @workflow
    async def fetch(self) -> None:
        try:
            while True:
                await workflow.step("page", asyncio.sleep, 0)
        finally:
            await workflow.step("refund", print, "> refund")

async def main():
    states = PostgresStateStore(sys.argv[1])
    async with Cluster("shop", kinds=[Report], extensions=[states, Reminders(states.reminder_store())]) as cluster:
        report = cluster.grain(Report, "may")
        for key, method in (("mail", report.mail), ("fetch", report.fetch)):
            run = await method.options(key=key).start()
            if key == "fetch" and not is_old:
                await run.cancel()
            with suppress(DbgrainsError):
                await run.result()
            print(">", (await run.status()).state)

asyncio.run(main())
"""


def output_of(dsn, release, environment):
    command = [sys.executable, "-c", PROGRAM, dsn, release]
    output = subprocess.check_output(command, env=os.environ | environment, text=True, timeout=120)
    return [line.removeprefix("> ") for line in output.splitlines() if line.startswith("> ")]


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
def test_full_journals_of_0_4_0_continue(tmp_path):
    with PostgresServer() as server:
        assert output_of(server.dsn, "old", environment_of(unpack("0.4.0", tmp_path))) == ["blocked", "blocked"]
        assert output_of(server.dsn, "new", {}) == ["done", "refund", "cancelled"]
