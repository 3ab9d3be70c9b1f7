"""Function steps and grain calls: attempts, keys and dependencies."""

import asyncio
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import wraps
from typing import Any

import pytest
from pydantic import BaseModel

from dbgrains import (
    ActivationFailedError,
    Cluster,
    Grain,
    GrainError,
    WorkflowBlockedError,
    workflow,
)
from dbgrains.testing.waiting import until
from dbgrains.workflows.operations.history import read_history
from tests.unit.workflows.shop import (
    DAY,
    Account,
    Order,
    broken,
    crash,
    deployed,
    effects,
    evict,
    gates,
    note,
    reaches,
    start,
)


async def test_exhausted_saga_compensates_once(cluster: Cluster) -> None:
    deployed["ship"], ada = broken, cluster.grain(Account, "ada")
    run = await cluster.grain(Order, "17").fulfil.start(ada, 500)

    await run.signal("approval", True)
    await cluster.reminders.pass_time(DAY)

    with pytest.raises(GrainError, match="carrier is down"):
        await run.result()
    assert (await ada.get(), effects) == (1000, ["debit", *["ship"] * 5])
    assert [one.outcome for one in (await read_history(cluster, run.id)).steps[1].attempts] == [
        *["retry"] * 4,
        "failed",
    ]


async def test_rejection_is_not_retried(cluster: Cluster) -> None:
    with pytest.raises(GrainError, match="insufficient"):
        await cluster.grain(Order, "17").fulfil(cluster.grain(Account, "ada"), 5000)

    assert effects == ["debit"]


async def test_timed_out_step_keeps_fallback(cluster: Cluster) -> None:
    async def script(_: Order) -> Any:
        try:
            booked = await workflow.options(attempts=1, timeout=timedelta(milliseconds=10)).step("first", note, "first")
        except TimeoutError:
            booked = await workflow.step("second", note, "second")
        await workflow.wait("go")
        return booked

    gates["first"] = asyncio.Event()
    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    await run.signal("go")

    assert (await run.result(), effects) == ("second", ["first", "second"])


async def test_own_transaction_awaits_exclusive_method(cluster: Cluster) -> None:
    async def script(self: Order) -> Any:
        await self.set_status("shipped")

    gates["append"], order = asyncio.Event(), cluster.grain(Order, "17")
    appending = asyncio.create_task(order.slow_append())
    await until(lambda: effects)
    run = await start(cluster, script)
    await reaches(run, "running")

    gates["append"].set()
    await asyncio.gather(appending, run.result())

    assert await order.get() == "shipped"


async def lose_the_reply_of_a_debit(cluster):
    """Return a blocked run whose debit has committed, but is not in its journal."""

    async def script(self):
        await self.context.grain(Account, deployed["buyer"]).debit(500)

    gates["debit"], deployed["buyer"] = asyncio.Event(), "ada"
    run = await start(cluster, script)
    await until(lambda: effects)
    del deployed["buyer"]
    crash(cluster, "order.script")
    gates["debit"].set()
    assert await cluster.grain(Account, "ada").get() == 500
    crash(cluster, "account")
    await cluster.reminders.pass_time(timedelta(minutes=1))
    await reaches(run, "blocked")
    deployed["buyer"] = "ada"
    return run


@pytest.mark.gate
async def test_late_resend_applies_once(cluster):
    run = await lose_the_reply_of_a_debit(cluster)
    await cluster.reminders.pass_time(5 * DAY)

    await run.retry()
    await run.result()

    assert await cluster.grain(Account, "ada").get() == 500


@pytest.mark.gate
async def test_no_resend_after_key_expiry(cluster):
    run = await lose_the_reply_of_a_debit(cluster)
    await cluster.reminders.pass_time(10 * DAY)

    await run.retry()

    with pytest.raises(WorkflowBlockedError, match="unknown for 6 days"):
        await run.result()
    assert await cluster.grain(Account, "ada").get() == 500


async def test_grain_error_is_retried_only_as_step(cluster):
    async def script(self):
        with suppress(GrainError):
            await workflow.options(attempts=3).step("mail", self.send_mail)
        await self.send_mail()

    run = await start(cluster, script)
    await cluster.reminders.pass_time(DAY)

    assert ((await run.status()).state, effects) == ("failed", ["mail"] * 4)


@pytest.mark.gate
async def test_failed_activation_uses_no_attempt():
    def account():
        return deployed["account"]()

    async def can_start():
        with suppress(ActivationFailedError):
            return await cluster.grain(Account, "ada").get()

    async with Cluster("shop", kinds=[Order, Account.kind(account)]) as cluster:
        run = await start(cluster, lambda self: self.context.grain(Account, "ada").get())
        await reaches(run, "waiting")
        deployed["account"] = Account
        await until(can_start)  # `pass_time` does not shorten the backoff of a failed activation
        await cluster.reminders.pass_time(DAY)

        assert await run.result() == 1000


async def test_call_id_survives_retries_and_new_uuid(cluster, caplog):
    async def charge():
        await (note if deployed.get("is_new") else broken)(workflow.call_id)

    async def script(_):
        if deployed.get("is_new"):
            workflow.uuid()
        for _ in range(2):
            await workflow.step("charge", charge)

    run = await start(cluster, script)
    await cluster.reminders.pass_time(timedelta(hours=1))
    await evict(cluster)
    deployed["is_new"] = True
    await cluster.reminders.pass_time(DAY)
    await run.result()

    assert (len(set(effects[:-1])), len(set(effects))) == (1, 2)
    assert "carrier is down" in caplog.text


async def test_final_failure_keeps_its_class(cluster):
    async def script(_):
        try:
            await workflow.options(attempts=1).step("ship", broken, "ship")
        except ConnectionError as error:
            return str(error)

    assert await (await start(cluster, script)).result() == "carrier is down"


async def test_private_step_gets_dependencies(cluster):
    async def script(self):
        return [await workflow.step("total", self._total, 1), self.CURRENCY, await self.identify(self)]

    assert await (await start(cluster, script)).result() == [1026, "EUR", "17"]


async def test_private_step_closes_resources():
    @asynccontextmanager
    async def order():
        yield Order()
        effects.append("closed")

    async with Cluster("shop", kinds=[Account, Order.kind(order)]) as cluster:
        run = await start(cluster, lambda self: workflow.step("total", self._total, 1))

        assert (await run.result(), effects) == (1026, ["closed"])


@pytest.mark.parametrize(
    "script",
    [
        lambda self: note(self.fee),
        lambda self: workflow.step("total", lambda: self._total(1)),
        lambda self: workflow.step("status", self._read_status),
    ],
)
async def test_grain_only_attribute_blocks_run(cluster, script):
    with pytest.raises(WorkflowBlockedError, match="outside its grain"):
        await (await start(cluster, script)).result()


class Receipt(BaseModel):
    cents: int


async def test_retry_reruns_unusable_step(cluster):
    async def annotated() -> Receipt:
        return Receipt(cents=5)

    async def script(_):
        return (await workflow.step("charge", deployed["charge"])).cents

    deployed["charge"] = lambda: Receipt(cents=5)
    run = await start(cluster, script)
    await reaches(run, "blocked")
    deployed["charge"] = annotated

    assert (await run.retry(), await run.result(), await run.retry()) == (True, 5, False)


async def test_mutated_argument_warns(cluster, caplog):
    async def ask(messages):
        messages.append("hello")

    async def script(_):
        await workflow.step("read", note, [])
        await workflow.step("ask", ask, [])

    await (await start(cluster, script)).result()

    [warning] = [line for line in caplog.messages if "arguments changed" in line]
    assert "step='ask'" in warning


async def test_non_callable_step_gives_hint(cluster):
    run = await start(cluster, lambda _: workflow.step("count", len("abc")))

    with pytest.raises(WorkflowBlockedError, match="expected a function"):
        await run.result()


async def ship(order: str, *, express: bool = False) -> str:
    return order


@pytest.mark.parametrize(
    ("args", "kwargs", "problem"),
    [((), {}, "missing a required argument: 'order'"), (("a", "b"), {}, "too many"), (("a",), {"fast": 1}, "'fast'")],
)
async def test_step_with_wrong_arguments_blocks_its_run(cluster, args, kwargs, problem):
    run = await start(cluster, lambda _: workflow.step("ship", ship, *args, **kwargs))

    with pytest.raises(WorkflowBlockedError, match=f"cannot call ship: .*{problem}"):
        await run.result()


@pytest.mark.parametrize("args", [(), ("a", "b")])
async def test_decorated_step_with_wrong_arguments_blocks_its_run(cluster, args):
    @wraps(ship)
    async def logged(*args):
        return await ship(*args)

    run = await start(cluster, lambda _: workflow.step("ship", logged, *args))

    with pytest.raises(WorkflowBlockedError, match=r"cannot call ship: .*positional argument"):
        await run.result()


async def test_decorator_may_supply_the_arguments_of_a_step(cluster):
    @wraps(ship)
    async def ship_latest():
        return await ship("latest")

    run = await start(cluster, lambda _: workflow.step("ship", ship_latest))

    assert await run.result() == "latest"


async def test_step_times_out_while_awaiting_run(cluster):
    child = await cluster.grain(Order, "child").part.start(1)

    async def await_child():
        return await child.result()

    run = await start(cluster, lambda _: workflow.options(attempts=1, timeout=0.01).step("wait", await_child))

    with pytest.raises(GrainError, match=r"step 'wait' was cancelled after its timeout.*options\(timeout="):
        await run.result()
    await cluster.reminders.pass_time(DAY)
    assert await child.result() == 1


class Report(Grain):
    async def title(self) -> str:
        return "plain"

    @workflow
    async def build(self) -> str:
        return "plain"


async def test_factory_must_not_return_a_class_that_overrides_a_workflow():
    class Titled(Report):
        async def title(self) -> str:
            return "titled"

    class Fancy(Report):
        @workflow
        async def build(self) -> str:
            return "fancy"

    kind = Report.kind(lambda context: Titled() if context.identity == "titled" else Fancy())
    async with Cluster("reports", kinds=[kind]) as cluster:
        assert await cluster.grain(Report, "titled").title() == "titled"
        with pytest.raises(ActivationFailedError, match="whose workflow build would never run"):
            await cluster.grain(Report, "fancy").title()


async def test_recorded_step_replays_although_its_function_has_gained_a_parameter(cluster):
    async def pack(order: str) -> str:
        return order

    async def pack_in_box(order: str, box: str) -> str:
        return box

    functions = [pack]

    async def script(_):
        packed = await workflow.step("pack", functions[-1], "tea")
        await asyncio.sleep(3600)
        return packed

    run = await start(cluster, script)
    await reaches(run, "waiting")
    await evict(cluster)
    functions.append(pack_in_box)
    await cluster.reminders.pass_time(DAY)

    assert await run.result() == "tea"
