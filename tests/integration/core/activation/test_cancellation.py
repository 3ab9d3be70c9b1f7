"""Methods that are cancelled with their caller, at its deadline, or by the turn timeout."""

import asyncio
from typing import Any

import pytest

from dbgrains import (
    ClusterConfig,
    ConfigError,
    Grain,
    GrainError,
    RequestTimeoutError,
    State,
    cancellable,
    oneway,
    readonly,
    reentrant,
    transaction,
)
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from tests.integration.support.clusters import LEASE
from tests.support.waiting import until

seen: list[str] = []
go_on = asyncio.Event()


async def work(name: str) -> str:
    """Wait until the test releases the call, and record the outcome."""
    seen.append(f"{name} begins")
    try:
        await go_on.wait()
    except asyncio.CancelledError:
        seen.append(f"{name} cancelled")
        raise
    seen.append(f"{name} done")
    return name


class Agent(Grain, transactional=False):
    written = State(int, default=0)

    @cancellable
    async def ask(self, name: str = "ask") -> str:
        return await work(name)

    @cancellable
    @readonly
    async def look(self) -> str:
        return await work("look")

    @cancellable
    @reentrant
    async def talk(self) -> str:
        return await work("talk")

    async def insist(self) -> str:
        return await work("insist")

    @cancellable
    async def write(self) -> None:
        async with transaction(self):
            await work("write")
            await self.written.save(self.written.value + 1)
        await work("after")

    @cancellable
    async def pay(self) -> str:
        await self.written.save(self.written.value + 1)
        return await work("pay")

    async def count(self) -> int:
        return self.written.value


class Planner(Grain):
    @cancellable
    async def plan(self) -> list[str]:
        agents = [self.context.grain(Agent, name) for name in ("a", "b")]
        return await asyncio.gather(agents[0].ask("inner"), agents[1].insist())


class Slow(Grain):
    async def hang(self) -> str:
        return await work("hang")

    async def on_receive(self, message: Any) -> None:
        await work(message)

    async def ping(self) -> str:
        return "here"


@pytest.fixture(params=["member", "client"])
async def fixture(request: pytest.FixtureRequest):
    """One member; the caller is that member, or another process."""
    global go_on
    go_on = asyncio.Event()
    seen.clear()
    kinds = [Agent, Planner, Slow.kind(turn_timeout_s=0.2)]
    is_client = request.param == "client"
    async with cluster_of(1, kinds=kinds, client=is_client, config=ClusterConfig(lease=LEASE)) as fixture:
        if not is_client:
            fixture.clients.append(fixture.members[0])
        yield fixture
        go_on.set()
        if not is_client:
            fixture.clients.clear()


async def called_off(call: Any, name: str) -> None:
    """Make a call, and cancel it once its method runs."""
    asked = asyncio.ensure_future(call)
    await until(lambda: f"{name} begins" in seen)
    asked.cancel()
    with pytest.raises(asyncio.CancelledError):
        await asked


@pytest.mark.slow
@pytest.mark.parametrize("method", ["ask", "look", "talk"])
async def test_cancelling_caller_cancels_method(fixture: ClusterFixture, method: str):
    agent = fixture.client.grain(Agent, "a")

    await called_off(getattr(agent, method)(), method)
    await until(lambda: f"{method} cancelled" in seen)
    go_on.set()

    assert await agent.ask("next") == "next"


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "k"])
async def test_deadline_cancels_method(fixture: ClusterFixture, key: str | None):
    with pytest.raises(RequestTimeoutError):
        await fixture.client.grain(Agent, "a", idempotency_key=key, timeout=0.2).ask()

    await until(lambda: "ask cancelled" in seen)


async def test_undecorated_method_runs_to_completion(fixture: ClusterFixture):
    await called_off(fixture.client.grain(Agent, "a").insist(), "insist")
    late = asyncio.ensure_future(fixture.client.grain(Agent, "a").count())
    await called_off(fixture.client.grain(Agent, "b").ask(), "ask")
    await until(lambda: "ask cancelled" in seen)  # by now the other call would have been cancelled too
    assert not late.done()
    go_on.set()
    await late

    assert seen[-1] == "insist done"


async def test_only_cancellable_nested_calls_are_cancelled(fixture: ClusterFixture):
    planned = asyncio.ensure_future(fixture.client.grain(Planner, "p").plan())
    await until(lambda: {"inner begins", "insist begins"} <= set(seen))
    planned.cancel()
    await until(lambda: "inner cancelled" in seen)
    go_on.set()

    await until(lambda: "insist done" in seen)


async def test_transaction_finishes_before_cancellation(fixture: ClusterFixture):
    agent = fixture.client.grain(Agent, "a")

    await called_off(agent.write(), "write")
    await called_off(fixture.client.grain(Agent, "b").ask(), "ask")
    await until(lambda: "ask cancelled" in seen)
    go_on.set()
    await until(lambda: "write done" in seen)

    assert await agent.count() == 1
    assert "write cancelled" not in seen


@pytest.mark.slow
async def test_last_keyed_caller_decides(fixture: ClusterFixture):
    first, second = (fixture.client.grain(Agent, "a", idempotency_key="k") for _ in range(2))
    waits = asyncio.ensure_future(second.ask())
    await called_off(first.ask(), "ask")
    await called_off(fixture.client.grain(Agent, "b").ask("other"), "other")
    await until(lambda: "other cancelled" in seen)
    assert "ask cancelled" not in seen
    waits.cancel()
    await until(lambda: "ask cancelled" in seen)
    go_on.set()
    await fixture.client.grain(Agent, "a").count()  # after the end of that turn

    assert await first.ask() == "ask"  # no result is stored for the key yet


async def test_keyed_method_is_not_rerun_after_save(fixture: ClusterFixture):
    agent = fixture.client.grain(Agent, "a", idempotency_key="k")

    await called_off(agent.pay(), "pay")
    await until(lambda: "pay cancelled" in seen)
    go_on.set()

    with pytest.raises(GrainError, match="its caller no longer waits"):
        await agent.pay()
    assert await fixture.client.grain(Agent, "a").count() == 1


@pytest.mark.slow
async def test_caller_crash_cancels_method():
    global go_on
    go_on = asyncio.Event()
    seen.clear()
    async with cluster_of(1, kinds=[Agent], client=True, config=ClusterConfig(lease=LEASE)) as fixture:
        asked = asyncio.ensure_future(fixture.client.grain(Agent, "a", timeout=60).ask())
        await until(lambda: "ask begins" in seen)
        await fixture.client.shutdown()

        await until(lambda: "ask cancelled" in seen)
        asked.cancel()


@pytest.mark.gate
async def test_turn_timeout_limits_calls(fixture: ClusterFixture):
    slow = fixture.client.grain(Slow, "s")

    with pytest.raises(GrainError, match=r"cancelled after 0\.2 s, the turn_timeout_s of its kind"):
        await slow.hang()

    assert seen == ["hang begins", "hang cancelled"]
    assert await slow.ping() == "here"


@pytest.mark.gate
async def test_turn_timeout_limits_messages(fixture: ClusterFixture):
    with pytest.raises(GrainError, match="turn_timeout_s"):
        await fixture.members[0].request("s", "slow", "a message")

    assert seen[-1] == "a message cancelled"


def test_one_way_method_cannot_be_cancellable():
    with pytest.raises(ConfigError, match="remove @cancellable"):

        class Wrong(Grain):
            @cancellable
            @oneway
            async def note(self) -> None:
                """Do nothing."""


def test_turn_timeout_must_be_positive():
    with pytest.raises(ConfigError, match="kind 'slow': turn_timeout_s"):
        Slow.kind(turn_timeout_s=0)
