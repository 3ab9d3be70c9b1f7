"""Each receiver of a request handles or dead-letters it, unless the caller has abandoned it."""

import asyncio
from contextlib import suppress

import pytest

from dbgrains.actor.context import Context
from dbgrains.actor.dead_letter import DeadLetter
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.pid import PID
from dbgrains.actor.props import Props
from dbgrains.actor.router import Broadcast, group
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, NoReplyError, Outcome, RequestError, RequestTimeoutError
from tests.unit.support.actors import echo, in_virtual_time


async def busy_actor(system: ActorSystem, handled: list[str], room: int = 10, overflow: str = "wait") -> PID:
    """Spawn an actor that is busy for ten seconds, with one message in its mailbox."""

    async def receive(context: Context) -> None:
        if context.message == "work":
            await asyncio.sleep(5)
        elif context.message == "news":
            handled.append("news")

    pid = system.root.spawn(Props.from_function(receive).with_mailbox(bounded(room, overflow)))
    for _ in range(2):
        await asyncio.sleep(0.1)
        system.root.send(pid, "work")
    return pid


def forwarder(system: ActorSystem, receiver: PID, then: str) -> PID:
    silent = system.root.spawn(Props.from_function(lambda _: None))

    def receive(context: Context) -> object:
        if context.message != "news":
            return None
        context.forward(receiver)
        if then == "raises":
            raise ValueError("told to")
        if then == "forwards again":
            context.forward(silent)
        return "thanks" if then == "answers" else None

    return system.root.spawn(Props.from_function(receive))


@pytest.mark.parametrize("room", [1, 10])
@pytest.mark.parametrize("then", ["answers", "raises", "forwards again"])
def test_completed_forward_is_handled_or_dead_lettered(then: str, room: int) -> None:
    async def scenario(system: ActorSystem) -> None:
        handled: list[str] = []
        dead: list[object] = []
        system.event_stream.subscribe(DeadLetter, lambda letter: dead.append(letter.message))
        first = forwarder(system, await busy_actor(system, handled, room), then)

        with suppress(ActorFailedError, NoReplyError):
            await system.root.request_async(first, "news", timeout=1)
        await asyncio.sleep(20)

        assert (handled, dead) == ((["news"], []) if room > 1 else ([], ["news"]))

    in_virtual_time(scenario)


def test_abandoned_forward_is_skipped() -> None:
    async def scenario(system: ActorSystem) -> None:
        handled: list[str] = []
        first = forwarder(system, await busy_actor(system, handled), "returns")

        with pytest.raises(RequestTimeoutError):
            await system.root.request_async(first, "news", timeout=1)
        await asyncio.sleep(20)

        assert handled == []

    in_virtual_time(scenario)


@pytest.mark.parametrize("overflow", ["wait", "error"])
@pytest.mark.parametrize("is_first", [False, True])
def test_broadcast_to_full_routee_is_dead_lettered(overflow: str, is_first: bool) -> None:
    async def scenario(system: ActorSystem) -> None:
        handled: list[str] = []
        dead: list[object] = []
        system.event_stream.subscribe(DeadLetter, lambda letter: dead.append(letter.message))
        routees = [await busy_actor(system, handled, 1, overflow), system.root.spawn(Props.from_function(echo))]
        router = system.root.spawn(group(routees if is_first else reversed(routees), Broadcast()))

        assert await system.root.request_async(router, "news", timeout=1) == "news"
        await asyncio.sleep(20)

        assert (handled, dead) == ([], ["news"])

    in_virtual_time(scenario)


@pytest.mark.parametrize("overflow", ["wait", "error"])
def test_partly_rejected_request_is_not_unstarted(overflow: str) -> None:
    async def scenario(system: ActorSystem) -> None:
        handled: list[str] = []
        receivers = [await busy_actor(system, handled, 1, overflow), await busy_actor(system, handled)]

        def receive(context: Context) -> None:
            for receiver in receivers if context.message == "news" else ():
                context.forward(receiver)

        with pytest.raises(RequestError) as failed:
            await system.root.request_async(system.root.spawn(Props.from_function(receive)), "news", timeout=1)
        await asyncio.sleep(20)

        assert (failed.value.outcome, handled) == (Outcome.RAN, ["news"])

    in_virtual_time(scenario)


def test_response_survives_thousands_of_forwards() -> None:
    async def scenario(system: ActorSystem) -> None:
        hops = iter(range(5_000, -1, -1))

        def receive(context: Context) -> None:
            if context.message == "go" and next(hops):
                context.forward(context.self)
            else:
                context.respond("done")

        assert await system.root.request_async(system.root.spawn(Props.from_function(receive)), "go") == "done"

    in_virtual_time(scenario)
