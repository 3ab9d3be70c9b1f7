"""Call cycles are detected even if they pass through plain actors."""

import asyncio
from typing import Any

import pytest

from dbgrains import ActorFailedError, ClusterKind, Grain, GrainError, Props
from tests.integration.support.typed_grains import LAYOUTS, caller_in
from tests.support.waiting import until


class Asker(Grain):
    """A typed grain that asks an actor."""

    async def ask(self, actor: str, words: str) -> Any:
        return await self.context.cluster.request(actor, "actor", words)

    async def quick(self) -> str:
        return "quick"

    async def on_receive(self, message: Any) -> Any:
        return await self.context.cluster.request("p", "actor", message)


class Actor:
    """Does what the first word says, with the others."""

    def __init__(self) -> None:
        self.task: asyncio.Task[Any] | None = None
        self.go = asyncio.Event()

    async def receive(self, context: Any) -> Any:
        if not isinstance(context.message, str):
            return None
        word, *rest = context.message.split(" ")
        match word:
            case "call":
                return await context.grain(Asker, rest[0]).quick()
            case "tell":
                return await context.cluster.request(rest[0], "actor", " ".join(rest[1:]))
            case "gather":
                return (await asyncio.gather(context.grain(Asker, rest[0]).quick()))[0]
            case "continue":  # other messages are handled until the reply arrives
                context.cluster_request_reenter(rest[0], "actor", " ".join(rest[1:]), lambda answer: answer)
                return None
            case "begin":  # a call that this turn does not wait for, and a later one does not either
                self.task = asyncio.create_task(self._later(context, rest[0]))
                return "begun"
            case "wait":
                self.go.set()
                assert self.task is not None
                return await self.task
        return "done"

    async def _later(self, context: Any, asker: str) -> Any:
        await self.go.wait()
        return await context.grain(Asker, asker).quick()


KINDS = (Asker, ClusterKind("actor", Props.from_producer(Actor)))


class Busy:
    """Stays in a turn until the door is open."""

    def __init__(self, door: asyncio.Event) -> None:
        self.door = door

    async def receive(self, context: Any) -> Any:
        match context.message:
            case "continue":  # the turn continues after the request, without waiting for the reply
                context.cluster_request_reenter("q", "busy", "ask p", lambda answer: answer)
                await self.door.wait()
            case "pass on":
                context.send(await context.cluster.get("q", "busy"), "stay", headers=context.headers)
                return await self.ask(context, "q")
            case "stay":
                await self.door.wait()
            case "ask p":
                return await self.ask(context, "p")
            case "say":
                return "said"
        return None

    async def ask(self, context: Any, identity: str) -> Any:
        """Ask somebody who is in a turn, which ends once the question has arrived."""
        await until(lambda: context.system.workers.waiting_turns == 2)
        return (await asyncio.gather(context.cluster.request(identity, "busy", "say"), self.open()))[0]

    async def open(self) -> None:
        self.door.set()


@pytest.mark.parametrize("words", ["call a", "gather a", "tell q call a"])
@pytest.mark.parametrize("layout", LAYOUTS)
async def test_actor_cycle_fails_fast_and_names_chain(layout: str, words: str):
    async with caller_in(layout, KINDS) as caller:
        with pytest.raises(GrainError) as caught:
            await caller.grain(Asker, "a", timeout=30.0).ask("p", words)

    through = "actor/p.str -> actor/q.str" if "q" in words else "actor/p.str"
    assert f"asker/a.ask -> {through} -> asker/a.quick: " in str(caught.value)


@pytest.mark.parametrize("layout", LAYOUTS)
async def test_self_request_fails_fast(layout: str):
    async with caller_in(layout, KINDS) as caller:
        with pytest.raises(ActorFailedError, match=r"CallCycleError: actor/p.str -> actor/q.str -> actor/p.str: "):
            await caller.request("p", "actor", "tell q tell p done", timeout=30.0)

        assert await caller.request("p", "actor", "done") == "done"


async def test_reentering_actor_may_be_called_back():
    async with caller_in("alone", KINDS) as caller:
        assert await caller.request("p", "actor", "continue q tell p done", timeout=30.0) == "done"


async def test_typed_grain_message_joins_chain():
    async with caller_in("alone", KINDS) as caller:
        with pytest.raises(GrainError, match=r"asker/a.str -> actor/p.str -> asker/a.quick: "):
            await caller.request("a", "asker", "call a", timeout=30.0)


async def test_old_task_is_outside_current_chain():
    async with caller_in("alone", KINDS) as caller:
        assert await caller.request("p", "actor", "begin a") == "begun"

        assert await caller.request("p", "actor", "wait", timeout=30.0) == "quick"


async def test_finished_request_leaves_no_cycle():
    async with caller_in("alone", KINDS) as caller:
        assert await caller.request("p", "actor", "tell q done") == "done"
        assert await caller.request("q", "actor", "tell p done") == "done"
        await until(lambda: caller.system.workers.waiting_turns == 0)


@pytest.mark.parametrize("words", ["continue", "pass on"])
async def test_unawaited_callback_runs_after_turn(words: str):
    door = asyncio.Event()
    async with caller_in("alone", [ClusterKind("busy", Props.from_producer(lambda: Busy(door)))]) as caller:
        assert await caller.request("p", "busy", words, timeout=30.0) == "said"
