"""Cluster inspection: operators find a stuck grain and the grain that it waits for."""

import asyncio
import re
from collections import Counter
from collections.abc import AsyncIterator, Awaitable
from typing import ClassVar

import pytest

from dbgrains import ClusterConfig, ClusterStateError, DbgrainsError, Grain, GrainError
from dbgrains.management.client.explanation import explain
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import Survey
from dbgrains.management.member.operator import OPERATOR, DeactivateGrain, DeactivationBegun
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

CONFIG = ClusterConfig(lease=LEASE)


class Store(Grain):
    """Delivers when its door is open."""

    doors: ClassVar[dict[str, asyncio.Event]] = {}

    async def take(self) -> str:
        await self.doors.setdefault(self.context.identity, asyncio.Event()).wait()
        return "taken"


class Order(Grain):
    async def pay(self, store: str) -> str:
        return await self.context.grain(Store, store).take()

    async def ping(self) -> str:
        return "pong"

    async def fail(self) -> None:
        raise ValueError("no")


@pytest.fixture
async def fixture() -> AsyncIterator[ClusterFixture]:
    Store.doors = {}
    async with cluster_of(3, kinds=[Order, Store], client=True, config=CONFIG) as fixture:
        yield fixture


@pytest.mark.gate
async def test_stuck_grain_shows_its_blocker(fixture: ClusterFixture):
    client = fixture.client
    calls = [asyncio.create_task(client.grain(Order, "7", timeout=20).pay("north")) for _ in range(3)]
    await until(lambda: "north" in Store.doors)
    inspector = Inspector(client, timeout_s=10.0)

    async def looks_stuck() -> bool:
        view = await Survey(inspector).look()
        return {(placed.row.kind, placed.row.method) for placed in view.running} == {
            ("order", "pay"),
            ("store", "take"),
        }

    async with asyncio.timeout(10):
        while not await looks_stuck():
            pass
    why = await explain(inspector, "order", "7")

    order, store = why.grains
    assert (order.member_id, store.member_id) == (
        fixture.owner_of("7", "order").member_id,
        fixture.owner_of("north", "store").member_id,
    )
    assert order.report is not None and store.report is not None
    assert [turn.method for turn in order.report.turns] == ["pay"]
    assert all(frame.code for frame in order.report.turns[0].stack)
    assert order.report.waiting_count == 2
    assert [(call.kind, call.identity, call.method) for call in order.report.turns[0].awaits] == [
        ("store", "north", "take")
    ]
    assert store.report.turns[0].callers == ["order/7.pay"]
    assert "asyncio.Event()).wait()" in next(
        frame.code for frame in reversed(store.report.turns[0].stack) if not frame.is_library
    )
    assert re.fullmatch(
        rf"order/7 has been running pay for \d+\.\d s on {order.member_id}\. 2 messages are queued\. "
        r"It is waiting for store/north\.take\.",
        why.findings[0],
    )
    assert "It is waiting in Store.take, line" in why.findings[1]
    Store.doors["north"].set()
    assert await asyncio.gather(*calls) == ["taken"] * 3


@pytest.mark.gate
async def test_calls_are_measured_only_on_demand(fixture: ClusterFixture):
    client, member = fixture.client, fixture.members[0]
    order = client.grain(Order, "1")
    handlers = [
        handler for kind in member.kinds.values() if kind.contract for handler in kind.props.producer.handlers()
    ]  # type: ignore[attr-defined]
    survey = Survey(Inspector(client, timeout_s=10.0))
    assert (await survey.look()).measured_s == 0

    async with asyncio.timeout(20):
        while not (view := await survey.look()).methods:
            await order.ping()
            with pytest.raises(GrainError):
                await order.fail()

    rows = {row.method: row for row in view.methods}
    assert rows["ping"].calls_per_s > 0 == rows["ping"].errors_per_s
    assert rows["fail"].calls_per_s == rows["fail"].errors_per_s > 0
    assert [placed.row.identity for placed in view.busiest] == ["1"]
    assert all(handler.invoke is not handler.own_invoke for handler in handlers)
    for member in fixture.members:
        OPERATOR.require(member)._meter.stop()
    assert all(handler.invoke is handler.own_invoke for handler in handlers)


@pytest.mark.slow
async def test_slow_member_blocks_no_others(fixture: ClusterFixture):
    late = fixture.members[0].member_id
    may_answer = asyncio.Event()

    class LateMember(Inspector):
        async def ask(self, member, message, reply):
            if member.id == late:
                await may_answer.wait()
            return await super().ask(member, message, reply)

    survey = Survey(LateMember(fixture.client, timeout_s=60.0))

    async def states() -> dict[str, str]:
        return {member.id: member.state for member in (await survey.look()).members}

    async with asyncio.timeout(30):  # shorter than the timeout for the members' responses
        while set((await states()).values()) == {"no answer"}:
            pass
        assert (await states())[late] == "no answer"
        may_answer.set()
        while (await states())[late] == "no answer":
            pass


@pytest.mark.gate
async def test_abandoned_response_is_discarded(fixture: ClusterFixture, monkeypatch: pytest.MonkeyPatch):
    may_answer = asyncio.Event()
    asked: list[str] = []

    class LateMembers(Inspector):
        async def ask(self, member, message, reply):
            asked.append(member.id)
            await may_answer.wait()
            return await super().ask(member, message, reply)

    survey = Survey(LateMembers(fixture.client, timeout_s=60.0))
    await survey.look()
    may_answer.set()
    await until(lambda: all(task.done() for _, task in survey._in_flight.values()))
    monkeypatch.setattr("dbgrains.management.client.survey.LATE_RESPONSE_S", 0.0)
    monkeypatch.setattr(survey._view, "_fresh_s", 0.0)

    await survey.look()

    assert Counter(asked) == {member.member_id: 2 for member in fixture.members}


async def test_operator_deactivates_stuck_grain(fixture: ClusterFixture):
    call = asyncio.create_task(fixture.client.grain(Store, "north", timeout=20).take())
    await until(lambda: "north" in Store.doors)
    inspector = Inspector(fixture.client, timeout_s=10.0)
    owner = fixture.owner_of("north", "store").member
    (stuck,) = (await explain(inspector, "store", "north")).grains
    assert stuck.report is not None

    with pytest.raises(ClusterStateError, match="not active"):
        await inspector.ask(owner, DeactivateGrain("store", "north", token=1_000_000), DeactivationBegun)
    begun = await inspector.ask(owner, DeactivateGrain("store", "north", stuck.report.token), DeactivationBegun)

    assert begun.cancelled == "take"
    with pytest.raises(DbgrainsError, match="was deactivated by an operator"):
        await call
    Store.doors["north"].set()
    assert await fixture.client.grain(Store, "north", timeout=20).take() == "taken"


@pytest.mark.slow
async def test_members_report_peer_events(fixture: ClusterFixture):
    survey = Survey(Inspector(fixture.client, timeout_s=10.0))
    leaving = fixture.members.pop()
    gone = leaving.member_id
    await survey.look()

    await leaving.shutdown()

    async def told() -> set[str]:
        return {event.what for event in (await survey.look()).events if event.about == gone}

    await until(lambda: _holds(told(), {"joined", "left"}), 20.0)


async def _holds(found: Awaitable[set[str]], wanted: set[str]) -> bool:
    return wanted <= await found


async def test_query_does_not_activate_grain(fixture: ClusterFixture):
    inspector = Inspector(fixture.client, timeout_s=10.0)

    why = await explain(inspector, "order", "nobody")

    assert why.findings == ["order/nobody is not active: the next call activates it."]
    assert not why.is_stuck
    assert all(member.activation_count == 0 for member in fixture.members)
    with pytest.raises(
        ClusterStateError,
        match=r"no member of cluster .* hosts kind 'oder'; they host: dbgrains.group, dbgrains.reminders, order, store",
    ):
        await explain(inspector, "oder", "nobody")
