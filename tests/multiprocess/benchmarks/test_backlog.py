"""The backlog benchmarks store copies that members can use, and notice the faults that they report."""

import pytest

from benchmarks.fixtures.seeding import TEMPLATE, a_database, identity_of
from benchmarks.state.storage import Order
from benchmarks.workflows.backlog_drain import MB, Scenario, drain
from dbgrains import Cluster
from dbgrains.testing.postgres_server import binaries

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]

needs_postgres = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
each_store = pytest.mark.parametrize("store", ["redis", pytest.param("postgres", marks=needs_postgres)])


@each_store
async def test_copies_of_grains_and_runs_can_be_found(store):
    async with a_database(store, "shop") as database, Cluster("shop", kinds=[Order], **database.options) as cluster:
        order = cluster.grain(Order, TEMPLATE, timeout=60)
        await order.open()
        await order.fulfil.options(key="first")()

        await database.copy("order", 5)
        await database.copy("order.fulfil", 7)

        assert await cluster.find(Order, Order.status == "open").count() == 6
        assert await cluster.runs(Order.fulfil, state="done").count() == 8
        run = cluster.grain(Order, identity_of(6)).fulfil.options(key="first").run
        assert (await run.status()).state == "done"
        with pytest.raises(LookupError, match="no stored data"):
            await database.copy("order.approve", 1)


@each_store
async def test_small_backlog_is_drained(store):
    outcome = await drain(Scenario(store, runs=40))

    assert (outcome.done, outcome.kills) == (40, 0)
    assert outcome.latencies_s


async def test_member_above_memory_limit_is_killed():
    outcome = await drain(Scenario("redis", runs=1, watch_s=8, held_bytes=150 * MB, step_s=60, memory_max_mb=150))

    assert outcome.kills >= 1
    assert outcome.done == 0
