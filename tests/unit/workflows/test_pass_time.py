"""`pass_time` returns only when a test can see what the runs have done."""

import asyncio

import pytest

from dbgrains import workflow
from dbgrains.backends.postgres.transaction import PostgresTransaction
from dbgrains.backends.postgres.write_statement import WriteStatement
from tests.unit.workflows.shop import DAY, note, start


@pytest.mark.parametrize("is_batched", [True, False])
async def test_waits_for_commit_reply(cluster, monkeypatch, is_batched):
    committer, method = (WriteStatement, "run") if is_batched else (PostgresTransaction, "end")
    commit = getattr(committer, method)
    if not is_batched:
        monkeypatch.setattr("dbgrains.backends.postgres.state.needs_transaction", lambda _: True)

    async def reply_late(*arguments, **options):
        saved = await commit(*arguments, **options)
        await asyncio.sleep(0.3)  # the latency of the reply
        return saved

    async def script(_):
        await workflow.step("work", note, "work")

    monkeypatch.setattr(committer, method, reply_late)
    run = await start(cluster, script)

    await cluster.reminders.pass_time(DAY)

    assert (await run.status()).state == "done"
