"""The commands for workflow runs, against a member on a real Redis."""

import json

import pytest

from dbgrains import Cluster, ClusterConfig
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess import commands
from tests.orders_workflow import Order, run_in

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


async def test_a_signal_resumes_a_run_and_values_are_shown_only_on_request(cluster, cli):
    run = await run_in(cluster, "waiting")

    await cli("workflows", run.id, "--signal", "approval", "--data", '"lovelace"')

    assert await run.result() == "label for secret by lovelace"
    hidden = await cli("workflows", run.id, "--json")
    assert {row["type"] for row in hidden["rows"]} == {"call", "child", "wait", "signal", "step"}
    assert "secret" not in str(hidden) and "lovelace" not in str(hidden)
    assert 'done: "label for secret by lovelace"' in await cli("workflows", run.id, "--values")


async def test_a_blocked_run_is_found_and_removed(cluster, cli):
    run = await run_in(cluster, "blocked")

    assert "1 blocked run of order.fulfil" in str(await cli("doctor", "--json"))
    assert (await cli("workflows", "--json", code=1))["order.fulfil"]["blocked"] == 1
    listed = await cli("workflows", "order.fulfil", "--state", "blocked", code=1)
    assert run.id in listed and "KeyError" in listed
    assert "Retrying" in await cli("workflows", run.id, "--retry")
    assert "Cancel or terminate it" in await cli("workflows", run.id, "--delete", code=2)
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


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["order.fulfil", "--cancel"], "needs the id of a run"),
        (["order.fulfil/17/a", "--cancel", "--delete"], "only one of"),
        (["order.fulfil/17/a", "--signal", "approval", "--data", "ada"], "expected JSON"),
        ([], "has no members"),
    ],
)
async def test_a_wrong_command_says_how_to_fix_it(cli, arguments, advice):
    assert advice in (await cli("workflows", *arguments, "--json", code=2))["error"]["text"]
