"""The commands for workflow runs, against a member on a real Redis."""

import asyncio
import json
import os
import sys
from datetime import UTC, datetime
from subprocess import PIPE

import pytest

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, workflow
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support.orders_workflow import Order, run_in
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]


@pytest.fixture
async def redis():
    async with EmbeddedRedis() as server:
        yield server.url


@pytest.fixture
async def cluster(redis):
    async with Cluster("shop", kinds=[Order], redis=redis, config=ClusterConfig(request_timeout_s=60)) as started:
        yield started


@pytest.fixture
def cli(redis):
    async def run(*arguments, code=0):
        found, output, errors = await commands.run(*arguments, "--redis", redis, "--cluster", "shop", "--timeout", "60")
        assert found == code, output + errors
        return json.loads(output) if "--json" in arguments else output + errors

    return run


async def test_signal_resumes_run_and_values_are_opt_in(cluster, cli):
    run = await run_in(cluster, "waiting")

    await cli("workflows", run.id, "--signal", "approval", "--data", '"lovelace"')

    assert await run.result() == "label for secret by lovelace"
    hidden = await cli("workflows", run.id, "--json")
    assert {row["type"] for row in hidden["rows"]} == {"call", "child", "wait", "signal", "step"}
    assert "secret" not in str(hidden) and "lovelace" not in str(hidden)
    assert 'done: "label for secret by lovelace"' in await cli("workflows", run.id, "--values")


async def test_recent_failures_are_one_command(cluster, cli):
    await run_in(cluster, "failed")
    since = datetime.now(UTC).isoformat()
    first, _, second = [await run_in(cluster, state) for state in ("failed", "waiting", "failed")]

    rows = await cli("workflows", "--state", "failed", "--since", since, "--json")

    assert [row["id"] for row in rows] == [second.id, first.id]
    assert "3 runs of all workflows" in await cli("workflows", "--state", "failed", "--since", "1 hour")
    assert "2 of 2" in await cli("workflows", "order.fulfil", "--since", since, "--delete", "--yes")


async def test_cancelled_parent_names_its_blocked_child(cluster, cli):
    parent = await run_in(cluster, "waiting", "unpackable")
    blocked = cluster.runs(Order.pack, state="blocked")
    await until(blocked.count, 60)
    (child,) = [run async for run in blocked]

    await cli("workflows", parent.id, "--cancel")

    assert f"waiting for the child {child.id}. If that is blocked" in await cli("workflows", parent.id)
    await cli("workflows", child.id, "--terminate")
    await until(cluster.runs(Order.fulfil, state="cancelled").count, 60)


async def test_blocked_run_is_found_and_removed(cluster, cli):
    run = await run_in(cluster, "blocked")

    assert "1 blocked run of order.fulfil" in str(await cli("doctor", "--json"))
    assert (await cli("workflows", "--json", code=1))["order.fulfil"]["blocked"] == 1
    listed = await cli("workflows", "order.fulfil", "--state", "blocked", code=1)
    assert run.id in listed and "KeyError" in listed
    assert "Retrying" in await cli("workflows", run.id, "--retry")
    assert "Cancel or terminate it" in await cli("workflows", run.id, "--delete", code=2)
    delay = "The cancellation waits while the run is blocked. --terminate ends the run"
    assert delay in await cli("workflows", run.id, "--cancel")
    assert delay in await cli("workflows", run.id, code=1)
    assert delay in await cli("workflows", "order.fulfil", "--cancel", "--yes")
    await cli("workflows", run.id, "--terminate")
    assert "already ended" in await cli("workflows", run.id, "--cancel", code=1)
    await cli("workflows", run.id, "--delete")
    assert await cluster.runs(Order.fulfil).count() == 0


async def test_forget_deletes_all_runs_of_one_grain(cluster, cli):
    for _ in range(55):
        await cluster.grain(Order, "17").fulfil.start("tea")
    other = await run_in(cluster, "waiting", "17/other")

    assert "workflow runs" in await cli("forget", "order/17", "--yes")

    assert [row["id"] for row in await cli("workflows", "order.fulfil", "--json")] == [other.id]
    assert await cluster.runs(Order.pack, identity="17").count() == 0


async def test_call_starts_run(cluster, cli):
    run = cluster.workflow(await cli("call", "order/17", "fulfil", '{"note": "tea"}', "--json"))

    await run.signal("approval", "ada")
    assert await run.result() == "label for tea by ada"
    assert "note" in await cli("call", "order/17", "fulfil", code=2)


async def test_bulk_delete_needs_confirmation(cluster, cli):
    waiting, *_ = await asyncio.gather(run_in(cluster, "waiting"), *(run_in(cluster, "failed") for _ in range(55)))
    delete = "workflows", "order.fulfil", "--delete"

    assert "would delete 55 runs" in str(await cli(*delete, "--json", code=2))
    assert "0 of 0" in await cli(*delete, "--older-than", "1h", "--yes")
    assert "2 of 2" in await cli(*delete, "--limit", "2", "--yes")
    assert "53 of 53" in await cli(*delete, "--older-than", "0s", "--yes")
    assert f"{waiting.id}: " in await cli(*delete, "--state", "waiting", "--yes", code=1)
    assert [run async for run in cluster.runs(Order.fulfil)] == [waiting]


async def test_retrying_failed_or_declined_runs_is_opt_in(redis, cli):
    errors = {"failed": OSError("down"), "declined": GrainError("no funds")}

    async def charge(card: str) -> None:
        if card in errors:
            raise errors.pop(card)

    class Card(Grain):
        @workflow
        async def pay(self) -> None:
            await workflow.options(attempts=1).step("charge", charge, self.context.identity)

    async with Cluster("shop", kinds=[Card], redis=redis, config=ClusterConfig(request_timeout_s=60)) as cluster:
        failed, declined = [await cluster.grain(Card, card).pay.start() for card in list(errors)]
        await asyncio.gather(failed.result(), declined.result(), return_exceptions=True)
        retry = "workflows", "card.pay", "--retry", "--yes", "--json"

        assert (await cli(*retry))["changed"] == []
        assert "add --state failed" in await cli("workflows", failed.id, "--retry", code=1)
        assert (await cli(*retry, "--state", "failed"))["changed"] == [failed.id]
        await cli("workflows", declined.id, "--state", "declined", "--retry")
        assert await asyncio.gather(failed.result(), declined.result()) == [None, None]


async def test_prompt_covers_only_counted_runs(cluster, redis):
    counted = await run_in(cluster, "waiting")
    keyboard, terminal = os.openpty()
    arguments = "workflows", "order.fulfil", "--cancel", "--redis", redis, "--cluster", "shop", "--timeout", "60"
    with os.fdopen(keyboard, "wb", buffering=0) as keys, os.fdopen(terminal, "rb") as stdin:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "dbgrains", *arguments, stdin=stdin, stdout=PIPE
        )
        await process.stdout.readuntil(b"cancel 1 run of order.fulfil")
        later = await run_in(cluster, "waiting")
        keys.write(b"y\n")
        await process.communicate()

    assert [(await run.status()).state for run in (counted, later)] == ["cancelled", "waiting"]


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["order.fulfil", "--terminate"], "needs the id of a run"),
        (["order.fulfil", "--delete", "--older-than", "30"], "expected an age"),
        (["order.fulfil", "--delete", "--identity", ""], "is empty"),
        (["order.fulfil/17/a", "--cancel", "--delete"], "only one of"),
        (["order.fulfil/17/a", "--signal", "approval", "--data", "ada"], "expected JSON"),
        ([], "has no members"),
    ],
)
async def test_wrong_command_is_explained(cli, arguments, advice):
    assert advice in (await cli("workflows", *arguments, "--json", code=2))["error"]["text"]
