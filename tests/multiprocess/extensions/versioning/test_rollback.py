"""The steps of UPGRADING.md, under calls: from the previous release to the checkout and back, one process at a time."""

import asyncio
import json
from contextlib import AsyncExitStack, aclosing

import pytest

from dbgrains import __version__
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import market
from tests.multiprocess.extensions.versioning.market import (
    COUPON,
    CUSTOMERS,
    Customer,
    Desk,
    Statement,
    Total,
    purchase,
)
from tests.multiprocess.support.commands import run, run_well
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(400)]

PROGRAM = ("--program", f"{market.__name__}:market")
REFUND_NOTES = ["rang", f"KeyError: {COUPON!r}", "invalid address", "refunded 2.50"]


class Deployment:
    """Two members, and a client that exits with an error if a call fails or has a wrong result."""

    def __init__(self, stack, environments):
        self._stack, self._environments = stack, environments
        self._processes = []

    async def start(self, release):
        self._processes = [(role, await self._start(role, release)) for role in ("member", "member", "client")]

    async def replace_all(self, release, observer):
        for index, (role, process) in enumerate(self._processes):
            assert await process.terminate() == 0, process.output
            self._processes[index] = role, await self._start(role, release)
            await self.wait_for_purchases(observer, 1)

    async def wait_for_purchases(self, observer, more):
        async def counts():
            assert all(process.exit_code is None for _, process in self._processes)
            return [(await observer.grain(Customer, name).statement()).total.count for name in CUSTOMERS]

        async def have_bought():
            await asyncio.sleep(0.1)  # leaves CPU time for the members
            return all(now >= then + more for now, then in zip(await counts(), before, strict=True))

        before = await counts()
        await until(have_bought, timeout=90)

    async def stop_client(self):
        _, client = self._processes.pop()
        assert await client.terminate() == 0, client.output

    async def runs_that_would_block(self, release):
        code, output, errors = await run("workflows", "--check", "--json", *PROGRAM, **self._environments[release])
        assert output, errors
        blocking = {one["id"] for one in json.loads(output)["runs"] if one["outcome"] == "blocks"}
        assert code == bool(blocking), output + errors
        return blocking

    async def _start(self, role, release):
        environment = self._environments[release]
        process = await MemberProcess.start(market.__name__, role, environment=environment, ready_timeout_s=120)
        self._stack.push_async_exit(process)
        assert process.announcement["release"] == release
        return process


async def wait_for_notes(desk, count):
    async def has_notes():
        return len(await desk.noted()) >= count

    await until(has_notes, timeout=60)


async def start_refunds(desk):
    """Leave one run inside the limit, and two in its queue with an unread signal."""
    holder = await desk.refund.start()
    await wait_for_notes(desk, 3)
    waiters = [await desk.refund.start() for _ in range(2)]
    for waiter in waiters:
        await waiter.signal("returned", purchase(1))
    return [holder, *waiters]


async def finish_refunds(desk, runs, releases):
    assert await desk.noted() == REFUND_NOTES[:3]
    await runs[0].signal("returned", purchase(1))
    assert [await one.result() for one in runs] == [releases] * 3
    assert await desk.noted() == REFUND_NOTES * 3


async def check_customer(observer, name):
    customer = observer.grain(Customer, name)
    count = (await customer.statement()).total.count
    numbers = list(range(1, count + 1))
    items, effects = list(map(purchase, numbers)), dict.fromkeys(("job", "reminder", "message", "run"), numbers)

    async def has_all_effects():
        return sum(len(set(done)) for done in (await customer.statement()).effects.values()) >= len(effects) * count

    await until(has_all_effects, timeout=90)
    total = Total(count, count * market.PRICE)
    assert await customer.statement() == Statement(total, items[-1], items[-market.RECENT_MAX :], items, count, effects)
    async with aclosing(observer.messages(f"purchases/{name}", start="first")) as messages:
        assert [(await anext(messages)).value for _ in items] == items


@pytest.mark.parametrize("database", DATABASES)
async def test_rollback_fails_loses_and_duplicates_nothing(database, tmp_path, monkeypatch):
    old = environment_of(unpack(PREVIOUS, tmp_path))
    async with AsyncExitStack() as stack:
        monkeypatch.setenv("MARKET_DATABASE", database)
        monkeypatch.setenv("MARKET_URL", stack.enter_context(server_url(database)))
        deployment = Deployment(stack, {PREVIOUS: old, __version__: {}})
        await deployment.start(PREVIOUS)
        observer = await stack.enter_async_context(market.market(client=True))
        for name in CUSTOMERS:
            customer = observer.grain(Customer, name)
            await observer.subscribe(f"purchases/{name}", customer, guarantee="at_least_once", start="first")
        await deployment.wait_for_purchases(observer, market.RECENT_MAX)
        desk = observer.grain(Desk, "upgrade")
        refunds = await start_refunds(desk)

        assert await deployment.runs_that_would_block(__version__) == set()
        await run_well("export", "--out", str(tmp_path / "backup.jsonl"), *PROGRAM, **old)
        await deployment.replace_all(__version__, observer)
        await run_well("doctor", *PROGRAM)
        await finish_refunds(desk, refunds, [PREVIOUS, __version__])

        desk = observer.grain(Desk, "rollback")
        refunds = await start_refunds(desk)

        assert await deployment.runs_that_would_block(PREVIOUS) == set()
        await deployment.replace_all(PREVIOUS, observer)
        await deployment.stop_client()

        await finish_refunds(desk, refunds, [__version__, PREVIOUS])
        for name in CUSTOMERS:
            await check_customer(observer, name)
