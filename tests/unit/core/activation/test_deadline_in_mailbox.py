"""A local call that times out or is cancelled while queued is known not to have started."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dbgrains import Cluster, ClusterKind, Grain, Outcome, Props, SingleNodeIdentityLookup, oneway, readonly
from dbgrains.actor.context import Context
from dbgrains.actor.future import Future
from dbgrains.actor.scheduler.inline import INLINE_BUDGET
from dbgrains.errors import FencedError, RequestTimeoutError
from tests.support.waiting import until

begun: list[str] = []
may_end: list[asyncio.Event] = []


class Account(Grain):
    async def report(self) -> None:
        begun.append("report")
        await may_end[0].wait()

    @readonly
    async def read(self) -> None:
        begun.append("read")
        await may_end[0].wait()

    async def pay(self) -> None:
        begun.append("pay")
        await asyncio.sleep(0)

    @oneway
    async def pay_later(self) -> None:
        begun.append("pay_later")


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    begun.clear()
    may_end[:] = [asyncio.Event()]
    async with Cluster("test", kinds=[Account], lookup=SingleNodeIdentityLookup()) as cluster:
        yield cluster


@pytest.mark.parametrize("first", ["report", "read"])
async def test_call_expired_in_queue_did_not_start(cluster: Cluster, first: str) -> None:
    running = asyncio.create_task(getattr(cluster.grain(Account, "x"), first)())
    await until(lambda: begun == [first])

    with pytest.raises(RequestTimeoutError) as caught:
        await cluster.grain(Account, "x", timeout=0.1).pay()
    may_end[0].set()
    await running

    assert caught.value.outcome is Outcome.NOT_STARTED
    await cluster.grain(Account, "x").pay()
    assert begun == [first, "pay"]


@pytest.mark.gate
async def test_call_cancelled_behind_reader_never_starts(cluster: Cluster) -> None:
    """One of these calls exhausts the inline budget, and is cancelled while it yields to the event loop."""
    account = cluster.grain(Account, "x")
    for _ in range(INLINE_BUDGET + 1):
        begun.clear()
        may_end[0].clear()
        reading = asyncio.create_task(account.read())
        await until(lambda: begun)
        paying = asyncio.create_task(account.pay())
        await asyncio.sleep(0)

        paying.cancel()
        may_end[0].set()
        await reading
        await account.report()

        assert begun == ["read", "report"]


async def test_started_call_may_have_run(cluster: Cluster) -> None:
    with pytest.raises(RequestTimeoutError) as caught:
        await cluster.grain(Account, "x", timeout=0.1).report()
    may_end[0].set()

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.parametrize(
    ("first", "outcome"), [("report", Outcome.NOT_STARTED), ("read", Outcome.NOT_STARTED), ("", Outcome.MAY_HAVE_RUN)]
)
async def test_duplicate_key_reports_first_calls_outcome(cluster: Cluster, first: str, outcome: Outcome) -> None:
    calls = [asyncio.create_task(getattr(cluster.grain(Account, "x"), first)())] if first else []
    calls.append(asyncio.create_task(cluster.grain(Account, "x", idempotency_key="key").report()))
    await until(lambda: begun)

    with pytest.raises(RequestTimeoutError) as caught:
        await cluster.grain(Account, "x", timeout=0.1, idempotency_key="key").report()
    may_end[0].set()
    await asyncio.gather(*calls)

    assert caught.value.outcome is outcome


async def lose_grant_while_a_call_waits(cluster: Cluster, method: str) -> asyncio.Task[None]:
    """Return a call that is queued behind a reader when the activation is dropped."""
    account = cluster.grain(Account, "x")
    reading = asyncio.create_task(account.read())
    await until(lambda: begun == ["read"])
    cell: Any = cluster._hosted["account"].active["x"]
    waiting = asyncio.create_task(getattr(account, method)())
    await until(lambda: cell.running_turns.waiting_count == 1)
    cluster._node.drop(cell, "its grant was lost")
    may_end[0].set()
    await reading  # a reader may run twice
    return waiting


async def test_queued_call_survives_lost_grant(
    cluster: Cluster,
) -> None:
    await (await lose_grant_while_a_call_waits(cluster, "pay"))

    assert sorted(begun) == ["pay", "read", "read"]


async def test_started_call_is_not_retried_after_lost_grant(cluster: Cluster) -> None:
    reporting = asyncio.create_task(cluster.grain(Account, "x").report())
    await until(lambda: begun == ["report"])

    cluster._node.drop(cluster._hosted["account"].active["x"], "its grant was lost")

    with pytest.raises(FencedError) as caught:
        await reporting
    assert caught.value.outcome is Outcome.MAY_HAVE_RUN
    assert begun == ["report"]


async def test_queued_one_way_call_runs_in_next_activation(cluster: Cluster) -> None:
    await (await lose_grant_while_a_call_waits(cluster, "pay_later"))

    await until(lambda: sorted(begun) == ["pay_later", "read", "read"])


@pytest.mark.gate
async def test_call_started_in_next_activation_may_have_run() -> None:
    ran: list[object] = []
    calls: list[Future] = []

    def keep_sender(context: Context) -> None:
        if context.message == "work":
            ran.append(context.sender)

    def call_and_stop(context: Context) -> None:
        if context.message == "begin":
            calls.append(context.request_future(pid, "work", 0.2))
            context.stop(pid)

    kind = ClusterKind("box", Props.from_function(keep_sender))
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        pid = await cluster.get("x", "box")
        caller = cluster.system.root.spawn(Props.from_function(call_and_stop))
        cluster.system.root.send(caller, "begin")
        await until(lambda: ran)

        with pytest.raises(RequestTimeoutError) as caught:
            await calls[0]

    assert caught.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.parametrize("target", ["identity", "activation"])
async def test_call_abandoned_during_reactivation_never_runs(target: str) -> None:
    ran: list[object] = []
    calls: list[Future] = []
    starts: list[str] = []
    may_start = asyncio.Event()

    async def can_spawn(identity: str) -> bool:
        starts.append(identity)
        if len(starts) > 1:
            await may_start.wait()
        return True

    def work(context: Context) -> None:
        if context.message == "work":
            ran.append(context.message)

    def call_and_stop(context: Context) -> None:
        if context.message == "begin":
            calls.append(
                cluster._begin_request("x", "box", "work", 0.1, None)
                if target == "identity"
                else context.request_future(pid, "work", 0.1)
            )
            context.stop(pid)

    kind = ClusterKind("box", Props.from_function(work), can_spawn=can_spawn)
    async with Cluster("test", kinds=[kind], lookup=SingleNodeIdentityLookup()) as cluster:
        pid = await cluster.get("x", "box")
        caller = cluster.system.root.spawn(Props.from_function(call_and_stop))
        cluster.system.root.send(caller, "begin")
        await until(lambda: len(starts) == 2)

        with pytest.raises(RequestTimeoutError) as caught:
            await calls[0]
        if target == "identity":
            assert not cluster._hosted["box"].parked.count
        may_start.set()
        await cluster.get("x", "box")

    assert caught.value.outcome is Outcome.NOT_STARTED
    assert ran == []
