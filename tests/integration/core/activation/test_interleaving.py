"""Interleaving of a grain's methods, and call cycles."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from dbgrains import CallCycleError, Cluster, GrainError, Outcome, RequestCancelledError, RequestTimeoutError
from tests.integration.support.typed_grains import LAYOUTS, Node, Watcher, caller_in, fixture_in, kinds
from tests.support.waiting import until


@pytest.fixture
def watcher() -> Watcher:
    return Watcher()


@pytest.fixture(params=LAYOUTS)
async def caller(request: pytest.FixtureRequest, watcher: Watcher) -> AsyncIterator[Cluster]:
    async with caller_in(request.param, kinds(watcher)) as cluster:
        yield cluster


async def test_plain_method_is_exclusive(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "n")

    first = asyncio.create_task(node.write("a"))
    await until(lambda: watcher.events == ["a waits"])
    second = asyncio.create_task(node.write("b"))
    look = asyncio.create_task(node.look())
    watcher.door("b").set()
    watcher.door("a").set()

    assert (await first, await second, await look) == (1, 2, 2)
    assert watcher.events == ["a waits", "a goes on", "b waits", "b goes on"]


async def test_readonly_methods_share_and_exclude_writers(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "n")

    reads = [asyncio.create_task(node.read(name)) for name in "abc"]
    await until(lambda: len(watcher.events) == 3)
    write = asyncio.create_task(node.quick())
    await until(lambda: watcher.queued("n") == 1)
    watcher.door("a").set()
    assert await reads[0] == 0
    assert not write.done()
    late = asyncio.create_task(node.read("d"))
    await until(lambda: watcher.queued("n") == 2)
    assert "d waits" not in watcher.events
    watcher.door("b").set()
    watcher.door("c").set()

    assert await write == 1
    await until(lambda: "d waits" in watcher.events)
    watcher.door("d").set()
    assert [await read for read in reads] == [0, 0, 0]
    assert await late == 1


@pytest.mark.parametrize("first", ["read", "write"])
async def test_queued_call_keeps_original_arguments(caller: Cluster, watcher: Watcher, first: str):
    node, path = caller.grain(Node, "n"), ["other"]
    before = asyncio.create_task(getattr(node, first)("a"))
    await until(lambda: watcher.events == ["a waits"])

    visit = asyncio.create_task(node.visit(path, "look"))
    await until(lambda: watcher.queued("n") == 1)
    path.clear()
    watcher.door("a").set()

    await before
    assert await visit == 0


async def test_stream_waits_for_readers(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "n")

    async def values() -> list[int]:
        return [value async for value in node.values(2)]

    read = asyncio.create_task(node.read("a"))
    await until(lambda: watcher.events == ["a waits"])
    stream = asyncio.create_task(values())
    await until(lambda: watcher.queued("n") == 1)
    watcher.door("a").set()

    assert (await read, await stream) == (0, [0, 0])


async def test_reentrant_method_interleaves(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "n")
    write = asyncio.create_task(node.write("a"))
    await until(lambda: watcher.events == ["a waits"])

    assert await node.ping() == "pong"

    watcher.door("a").set()
    assert await write == 1


async def test_cycle_fails_fast_and_names_chain(caller: Cluster):
    with pytest.raises(GrainError) as caught:
        await caller.grain(Node, "a", timeout=30.0).visit(["b", "c", "a"], "quick")

    assert (caught.value.type_name, caught.value.code) == ("CallCycleError", "failed")
    assert "node/a.visit -> node/b.visit -> node/c.visit -> node/a.quick" in str(caught.value)


async def test_self_call_fails_fast(caller: Cluster):
    with pytest.raises(GrainError, match=r"CallCycleError: node/a.visit -> node/a.quick: .*call_chain_reentrancy=True"):
        await caller.grain(Node, "a", timeout=30.0).visit([], "quick")


async def test_one_way_receiver_may_call_back(caller: Cluster, watcher: Watcher):
    leaving = asyncio.create_task(caller.grain(Node, "a", timeout=30.0).leave_a_note("b"))
    await until(lambda: watcher.events.count("noted") == 1 and "a waits" in watcher.events)
    await until(lambda: watcher.queued("a") == 1)
    watcher.door("a").set()

    assert await leaving == 0
    await until(lambda: "a: 1" in watcher.events)


async def test_one_way_call_waits_for_readers(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "a")
    assert await node.look() == 0
    read = asyncio.create_task(node.read("a"))
    await until(lambda: watcher.events == ["a waits"])

    await node.note("b")
    watcher.door("a").set()

    assert await read == 0
    await until(lambda: "b: 1" in watcher.events)


async def test_one_way_self_call_is_allowed(caller: Cluster, watcher: Watcher):
    leaving = asyncio.create_task(caller.grain(Node, "b", timeout=30.0).leave_a_note("b"))
    await until(lambda: "a waits" in watcher.events)
    assert "noted" not in watcher.events
    watcher.door("a").set()

    assert await leaving == 0
    await until(lambda: "a: 1" in watcher.events)


async def test_cycle_error_is_not_started(watcher: Watcher):
    async with caller_in("alone", kinds(watcher)) as caller:
        with pytest.raises(GrainError) as caught:
            await caller.grain(Node, "a").visit([], "quick")

        cycle = caught.value.__cause__
        assert isinstance(cycle, CallCycleError)
        assert cycle.outcome is Outcome.NOT_STARTED
        assert cycle.chain == ("node/a.visit", "node/a.quick")
        assert await caller.grain(Node, "a").look() == 0


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_kind_may_allow_chain_reentrancy(layout: str, watcher: Watcher):
    async with caller_in(layout, kinds(watcher, call_chain_reentrancy=True)) as caller:
        assert await caller.grain(Node, "a").visit(["b", "c", "a"], "quick") == 1
        assert await caller.grain(Node, "a").visit([], "quick") == 2

        stranger = asyncio.create_task(caller.grain(Node, "b").write("door"))
        await until(lambda: watcher.events == ["door waits"])
        other = asyncio.create_task(caller.grain(Node, "b").quick())
        await until(lambda: watcher.queued("b") == 1)
        assert not other.done()
        watcher.door("door").set()
        assert (await stranger, await other) == (1, 2)


async def test_readonly_and_reentrant_cycles_are_allowed(caller: Cluster):
    assert await caller.grain(Node, "a").tour(["a"], "look") == 0
    assert await caller.grain(Node, "a").visit(["a"], "ping") == "pong"
    assert await caller.grain(Node, "a").go(["a"], "quick") == 1
    with pytest.raises(GrainError, match=r"node/a.tour -> node/a.quick"):
        await caller.grain(Node, "a").tour(["a"], "quick")


async def test_finished_turn_blocks_nothing(caller: Cluster, watcher: Watcher):
    """A task that a turn leaves behind may call the grain: it waits in line like anybody else."""
    for _ in range(3):
        assert await caller.grain(Node, "a").go(["b"], "quick") >= 1
    assert await caller.grain(Node, "b").look() == 3


@pytest.mark.slow
async def test_abandoned_call_behind_readers_is_skipped(caller: Cluster, watcher: Watcher):
    node = caller.grain(Node, "n")
    read = asyncio.create_task(node.read("a"))
    await until(lambda: watcher.events == ["a waits"])
    with pytest.raises(RequestTimeoutError):
        await caller.grain(Node, "n", timeout=0.1).quick()
    cell = watcher.nodes["n"]
    await until(lambda: cell._sender.waits_until <= cell.system.now())  # the deadline is slightly later on that member
    watcher.door("a").set()

    assert await read == 0
    assert await node.look() == 0


@pytest.mark.thorough
async def test_deactivation_waits_for_readers(watcher: Watcher):
    async with fixture_in("client", kinds(watcher)) as fixture:
        node = fixture.client.grain(Node, "n")
        read = asyncio.create_task(node.read("a"))
        await until(lambda: watcher.events == ["a waits"])
        leaving = asyncio.create_task(fixture.leave(fixture.members[0]))
        await until(lambda: watcher.nodes["n"].running_turns.is_finishing)
        watcher.door("a").set()

        assert await read == 0
        await leaving


@pytest.mark.thorough
async def test_shutdown_cancels_stuck_method(watcher: Watcher):
    async with fixture_in("client", kinds(watcher), {"shutdown_timeout_s": 1.0}) as fixture:
        read = asyncio.create_task(fixture.client.grain(Node, "n").read("a"))
        await until(lambda: watcher.events == ["a waits"])
        await fixture.leave(fixture.members[0])

        with pytest.raises(RequestCancelledError) as caught:
            await read
        assert caught.value.outcome is Outcome.MAY_HAVE_RUN


@pytest.mark.gate
async def test_running_reader_prevents_idling(watcher: Watcher):
    async with fixture_in("alone", kinds(watcher, idle_timeout_s=0.05)) as fixture:
        member = fixture.members[0]
        read = asyncio.create_task(member.grain(Node, "n").read("a"))
        await until(lambda: watcher.events == ["a waits"])
        for name in ("younger", "youngest"):
            await member.grain(Node, name).quick()
            await until(lambda: member.activation_count == 1)
            assert [name.identity for name in member.activations()] == ["n"]
        watcher.door("a").set()
        assert await read == 0

        await until(lambda: member.activation_count == 0)


async def test_idle_time_starts_after_last_reader(watcher: Watcher):
    async with fixture_in("alone", kinds(watcher)) as fixture:
        node = fixture.members[0].grain(Node, "n")
        reads = [asyncio.create_task(node.read(name)) for name in "ab"]
        await until(lambda: len(watcher.events) == 2)
        watcher.door("a").set()
        await reads[0]
        context = watcher.nodes["n"]
        now = context.system.coarse.refresh()
        watcher.door("b").set()
        await reads[1]

        assert context.last_used >= now


@pytest.mark.slow
async def test_abandoned_reader_continues(caller: Cluster, watcher: Watcher):
    with pytest.raises(RequestTimeoutError):
        await caller.grain(Node, "n", timeout=0.1).read("a")
    watcher.door("a").set()

    await until(lambda: watcher.events == ["a waits", "a goes on"])
    assert await caller.grain(Node, "n").quick() == 1
