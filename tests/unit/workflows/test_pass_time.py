"""`pass_time` returns only when a test can see what the runs have done."""

import asyncio

from dbgrains import workflow
from dbgrains.backends.postgres.write_statement import WriteStatement
from tests.unit.workflows.shop import DAY, note, start


async def test_waits_for_commit_reply(cluster, monkeypatch):
    commit = WriteStatement.run

    async def reply_late(statement, connection):
        saved = await commit(statement, connection)
        await asyncio.sleep(0.3)  # the latency of the reply
        return saved

    async def script(_):
        await workflow.step("work", note, "work")

    monkeypatch.setattr(WriteStatement, "run", reply_late)
    run = await start(cluster, script)

    await cluster.reminders.pass_time(DAY)

    assert (await run.status()).state == "done"
