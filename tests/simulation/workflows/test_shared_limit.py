"""A `workflow.limit` that several services share, in virtual time."""

import asyncio

import pytest

from dbgrains.testing import virtual_clock
from dbgrains.workflows.operations.history import read_history
from tests.released.programs._mail import Newsletter, Order, mail_services, sent, start


@pytest.mark.parametrize("is_busy_at_return", [False, True])
def test_unhosted_runs_are_passed_over_and_keep_their_place(is_busy_at_return, monkeypatch):
    async def scenario():
        async with mail_services() as (fixture, shop):
            holder = await start(shop, Order, "slow")
            marketing = await fixture.add_member([Newsletter])
            for name in "abc":
                await start(shop, Newsletter, name)
            await fixture.leave(marketing)
            await holder.signal("delivered")
            holder = await start(shop, Order, "slow too")
            await start(shop, Order, "last")
            assert sent == ["slow", "slow too"]

            if is_busy_at_return:
                await fixture.add_member([Newsletter])
            await holder.signal("delivered")
            if not is_busy_at_return:
                await asyncio.sleep(10)
                await fixture.add_member([Newsletter])
            await shop.pass_time(6)

    monkeypatch.setattr("dbgrains.workflows.cluster_limit.grain.SKIPS_MAX", 2)
    virtual_clock.run(scenario())

    assert sent[2:] == (["a", "b", "c", "last"] if is_busy_at_return else ["last", "a", "b", "c"])


def test_a_waiting_run_names_the_holders_and_other_numbers_are_logged(caplog):
    async def scenario():
        async with mail_services() as (_, shop):
            first, second, waiter = [await start(shop, Order, f"slow {number}", 2) for number in range(3)]
            assert (await waiter.status()).limit_holders == (first.id, second.id)
            assert (await first.status()).limit_holders == ()
            assert f"held by {first.id}, {second.id}" in (await read_history(shop, waiter.id)).status.problem
            assert "changed the numbers" not in caplog.text

            await start(shop, Order, "urgent", 10)
            assert "limit='mail' change='concurrency from 2 to 10'" in caplog.text

    virtual_clock.run(scenario())
