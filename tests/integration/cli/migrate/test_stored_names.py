"""An application before and after a field is renamed with `stored_as`, on one database."""

from dataclasses import field, make_dataclass
from datetime import timedelta
from types import SimpleNamespace

import pytest
from structlog.testing import capture_logs

from dbgrains import Grain, State, StateIndex, StateList, StateMap, Topics, workflow
from tests.support.migration import found
from tests.support.waiting import until

pytestmark = pytest.mark.timeout(120)

DAY = timedelta(days=1)


def release(site, name, *added):
    """The application whose field is called `name`. Each release stores it as "amount"."""
    metadata = {} if name == "amount" else {"stored_as": "amount"}
    money = (name, int, field(default=0, metadata=metadata))
    receipt_class = make_dataclass("Receipt", [("buyer", str, ""), money, *added])
    steps, received = [], []

    async def double(receipt: receipt_class) -> receipt_class:
        steps.append(receipt)
        return receipt_class(receipt.buyer[:3], 2 * getattr(receipt, name))

    class Till(Grain, transactional=True):
        last = State(receipt_class, default=receipt_class("nobody", 1))
        by_buyer = StateMap(str, receipt_class)
        history = StateList(receipt_class, maxlen=10)
        by_size = StateIndex(last, name)

        async def pay(self, receipt: receipt_class) -> receipt_class:
            self.last.value = receipt
            await self.by_buyer.put(receipt.buyer, receipt)
            await self.history.append(receipt)
            return receipt

        async def rename_buyer(self, buyer: str) -> None:
            self.last.value.buyer = buyer

        async def stored(self) -> list[receipt_class]:
            return [self.last.value, *[one async for _, one in self.by_buyer.items()], *self.history]

        async def on_receive(self, message: receipt_class) -> None:
            received.append(message)

        @workflow
        async def settle(self, receipt: receipt_class) -> list[receipt_class]:
            small = await workflow.step("small", double, receipt)
            large = await workflow.step("large", double, receipt_class("x" * 70_000, 1))  # it has no stable digest
            paid = await self.pay(small)
            return [large, paid, await workflow.wait("tip", receipt_class), await workflow.wait("tip", receipt_class)]

    site.options = lambda: {"messages": [receipt_class], "extensions": [Topics(keep={"receipts": DAY})]}
    return SimpleNamespace(Receipt=receipt_class, Till=Till, steps=steps, received=received)


@pytest.fixture(params=[("amount", "cents"), ("cents", "amount")], ids=["upgrade", "rollback"])
def names(request):
    return request.param


def warnings_in(logs):
    """Every warning about the application's data or types."""
    return [
        line for line in logs if any(word in line["event"] for word in ("renamed", "differ", "drops", "round-trip"))
    ]


@pytest.mark.gate
async def test_state_index_and_idempotency_key_outlast_the_rename(site, names):
    first = release(site, names[0])
    async with site.running(first.Till) as cluster:
        await cluster.grain(first.Till, "a", timeout=30, idempotency_key="k").pay(first.Receipt("ada", 500))

    second = release(site, names[1])
    receipt = second.Receipt("ada", 500)
    async with site.running(second.Till) as cluster:
        with capture_logs() as logs:
            retried = await cluster.grain(second.Till, "a", timeout=30, idempotency_key="k").pay(receipt)
            stored = await cluster.grain(second.Till, "a").stored()
            count = await cluster.find(second.Till, second.Till.by_size.where(**{names[1]: 500})).count()

    assert (retried, stored, count) == (receipt, [receipt] * 3, 1)
    assert warnings_in(logs) == []


async def test_check_and_start_report_nothing(site):
    old = release(site, "amount")
    async with site.running(old.Till) as cluster:
        till = cluster.grain(old.Till, "a", timeout=30)
        await till.pay(old.Receipt("ada", 500))
        await cluster.outbox.call_later(DAY, till.pay, old.Receipt("ben", 7))
        await cluster.publisher().publish("receipts", old.Receipt("cy", 8))

    new = release(site, "cents")

    assert found(await site.check(new.Till)) == []
    assert await site.warnings_of(new.Till) == []


@pytest.mark.gate
async def test_old_and_new_members_work_together(site, names):
    host = release(site, names[0])
    async with site.running(host.Till) as hosting:
        hosted = hosting.grain(host.Till, "a", timeout=30)
        await hosted.stored()  # activates it while this is the only member
        await hosting.subscribe("receipts", hosted, guarantee="at_most_once")
        caller = release(site, names[1])
        with capture_logs() as logs:
            async with site.running(caller.Till) as cluster:
                till = cluster.grain(caller.Till, "a", timeout=30)
                result = await till.pay(caller.Receipt("ada", 500))
                await cluster.outbox.call(till.pay, caller.Receipt("ben", 7))
                await cluster.publisher().publish("receipts", caller.Receipt("cy", 8), wait_for="delivered")
                large = caller.Till.by_size.where(**{names[1]: 7})

                async def has_job_run():  # the query fails if the members have different indexes
                    return await cluster.find(caller.Till, large).count() == 1

                await until(has_job_run)

    assert (result, host.received) == (caller.Receipt("ada", 500), [host.Receipt("cy", 8)])
    assert host.Till.contract().fingerprint == caller.Till.contract().fingerprint
    assert warnings_in(logs) == []


@pytest.mark.gate
async def test_run_continues_without_repeating_its_steps(site, names):
    first = release(site, names[0])
    async with site.running(first.Till) as cluster:
        till = cluster.grain(first.Till, "a", timeout=30)
        run = await till.settle.options(key="k").start(first.Receipt("ada", 500))
        await run.signal("tip", first.Receipt("ben", 3))

        async def has_paid():
            return len(await till.stored()) == 3

        await until(has_paid)

    second = release(site, names[1])
    async with site.running(second.Till) as cluster:
        settle = cluster.grain(second.Till, "a", timeout=30).settle.options(key="k")
        run = await settle.start(second.Receipt("ada", 500))
        await run.signal("tip", second.Receipt("cy", 4))
        result = await run.result()

    assert result == [second.Receipt(*fields) for fields in (("xxx", 2), ("ada", 1000), ("ben", 3), ("cy", 4))]
    assert second.steps == []


@pytest.mark.gate
async def test_unknown_field_is_preserved(site):
    newest = release(site, "cents", ("note", str, ""))
    async with site.running(newest.Till) as cluster:
        await cluster.grain(newest.Till, "a", timeout=30).pay(newest.Receipt("ada", 500, "paid"))
    new = release(site, "cents")
    async with site.running(new.Till) as cluster:
        await cluster.grain(new.Till, "a", timeout=30).rename_buyer("ben")

    old = release(site, "amount", ("note", str, ""))
    async with site.running(old.Till) as cluster:
        last, *_ = await cluster.grain(old.Till, "a", timeout=30).stored()

    assert last == old.Receipt("ben", 500, "paid")


@pytest.mark.gate
async def test_state_get_and_put_use_the_new_name(site):
    new = release(site, "cents")
    async with site.running(new.Till) as cluster:
        till = cluster.grain(new.Till, "a", timeout=30)
        await till.pay(new.Receipt("ada", 500))
        [line] = await site.get(new.Till, "a")
        assert line["state"]["last"] == {"buyer": "ada", "cents": 500}

        line["state"]["last"]["cents"] = 600
        await site.put(new.Till, line)

        assert (await till.stored())[0] == new.Receipt("ada", 600)
