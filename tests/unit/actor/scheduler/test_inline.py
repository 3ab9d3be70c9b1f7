"""`call_inline` runs a local request without yielding to the event loop."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.future import Future
from dbgrains.actor.messages import POISON_PILL, Lifecycle
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.inline import NOT_INLINE, call_inline
from dbgrains.actor.scheduler.workers import NESTED_MAX
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import ActorFailedError, NoReplyError
from tests.support.waiting import until

pytestmark = pytest.mark.inline_turns


def call(cell: ActorCell, message: object, headers: Any = None, timeout_s: float = 30.0) -> Any:
    return call_inline(cell, message, headers, timeout_s)


async def settled(system: ActorSystem, receive: Any) -> ActorCell:
    """The cell of a started actor with this handler."""
    pid = system.root.spawn(Props.from_function(receive))
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)
    await until(lambda: cell.is_idle)
    return cell


def returns(context: Context) -> object:
    return f"{context.message}!"


def responds(context: Context) -> None:
    context.respond(f"{context.message}!")


async def returns_without_waiting(context: Context) -> object:
    return f"{context.message}!"


async def may_wait_but_does_not(context: Context) -> object:
    if context.message is None:
        await asyncio.sleep(0)
    return f"{context.message}!"


@pytest.mark.parametrize("receive", [returns, responds, returns_without_waiting, may_wait_but_does_not])
async def test_idle_actor_responds_inline(system: ActorSystem, receive: Any) -> None:
    cell = await settled(system, receive)

    assert call(cell, "hello") == "hello!"
    assert call(cell, "again", {"key": "value"}) == "again!"
    assert cell.is_idle
    assert cell.box is None


async def test_headers_reach_only_their_turn(system: ActorSystem) -> None:
    cell = await settled(system, lambda context: dict(context.headers))

    assert call(cell, "one", {"trace": "7"}) == {"trace": "7"}
    assert call(cell, "two") == {}


async def test_turn_error_reaches_caller_with_cause(system: ActorSystem) -> None:
    def fails(context: Context) -> None:
        if context.message == "fail":
            raise ValueError("the text")

    cell = await settled(system, fails)

    with pytest.raises(ActorFailedError, match="ValueError: the text") as caught:
        call(cell, "fail")
    assert isinstance(caught.value.__cause__, ValueError)
    assert (caught.value.type_name, caught.value.text) == ("ValueError", "the text")


async def test_missing_response_raises_helpful_error(system: ActorSystem) -> None:
    cell = await settled(system, lambda context: None)

    with pytest.raises(NoReplyError, match=r"actor .* finished str .* context.respond"):
        call(cell, "hello")
    assert cell.is_idle


async def test_sync_handler_returning_awaitable_raises(system: ActorSystem) -> None:
    async def later() -> int:
        return 1

    def mistaken(context: Context) -> object:
        return None if isinstance(context.message, Lifecycle) else later()

    cell = await settled(system, mistaken)

    with pytest.raises(ActorFailedError, match=r"mistaken is a plain def and returned coroutine"):
        call(cell, "hello")


async def test_handler_can_respond_later_via_sender(system: ActorSystem) -> None:
    kept: list[ReplyTo] = []

    def keeps(context: Context) -> None:
        if not isinstance(context.message, Lifecycle):
            assert isinstance(context.sender, ReplyTo)
            kept.append(context.sender)

    cell = await settled(system, keeps)
    answer = call(cell, "hello")

    assert type(answer) is Future
    assert not answer.done
    assert cell.is_idle
    kept[0].reply("late")
    kept[0].reply("later")
    assert await answer == "late"


async def test_handler_can_read_sender_and_return(system: ActorSystem) -> None:
    def looks(context: Context) -> object:
        return "answer" if context.sender is not None else None

    assert call(await settled(system, looks), "hello") == "answer"


async def test_explicit_response_takes_precedence(system: ActorSystem) -> None:
    def both(context: Context) -> object:
        context.respond("first")
        context.respond("second")
        if context.message == "fail":
            raise ValueError
        return "third"

    cell = await settled(system, both)

    assert call(cell, "hello") == "first"
    assert call(cell, "fail") == "first"


async def test_waiting_turn_continues_in_worker(system: ActorSystem) -> None:
    go = asyncio.Event()

    async def waits(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            await go.wait()
        return context.message

    cell = await settled(system, waits)
    answer = call(cell, "hello")

    assert type(answer) is Future
    assert call(cell, "while it waits") is NOT_INLINE
    go.set()
    assert await answer == "hello"
    assert cell.is_idle


async def test_call_inside_inline_turn_is_not_nested(system: ActorSystem) -> None:
    inner = await settled(system, returns)
    outer = await settled(system, lambda context: call(inner, "hello") is NOT_INLINE)

    assert call(outer, "go") is True
    assert call(inner, "hello") == "hello!"


async def test_call_awaited_in_first_step_runs_inline(system: ActorSystem) -> None:
    def fails(context: Context) -> None:
        if context.message == "fail":
            raise ValueError(context.message)

    inner, broken = await settled(system, returns), await settled(system, fails)

    async def asks(context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        answer = await context.request_async(inner.self, context.message, 3.0)
        with pytest.raises(ActorFailedError):
            await context.request_async(broken.self, "fail")
        return answer

    outer = await settled(system, asks)

    assert call(outer, "hello") == "hello!"
    assert call(outer, POISON_PILL) is NOT_INLINE
    assert system.in_turn is False


@pytest.mark.slow
async def test_inline_depth_is_limited(system: ActorSystem) -> None:
    deepest = 0

    def asks(following: ActorCell | None) -> Any:
        async def receive(context: Context) -> object:
            nonlocal deepest
            if isinstance(context.message, Lifecycle):
                return None
            deepest = max(deepest, system.workers._nested)
            return 0 if following is None else 1 + await context.request_async(following.self, context.message)

        return receive

    cell = None
    for _ in range(200):
        cell = await settled(system, asks(cell))
    assert cell is not None

    assert await system.root.request_async(cell.self, "go") == 199
    assert deepest == NESTED_MAX


async def test_send_in_inline_turn_runs_afterwards(system: ActorSystem) -> None:
    order: list[str] = []
    inner = await settled(system, lambda context: order.append(str(context.message)))

    def sends(context: Context) -> object:
        if isinstance(context.message, str):
            context.send(inner.self, "inner")
            order.append("outer")
        return 1

    outer = await settled(system, sends)
    order.clear()
    call(outer, "go")
    await until(lambda: len(order) == 2)

    assert order == ["outer", "inner"]


async def test_self_call_is_not_inline(system: ActorSystem) -> None:
    cells: list[ActorCell] = []
    cell = await settled(system, lambda context: cells and call(cells[0], "again") is NOT_INLINE)
    cells.append(cell)

    assert call(cell, "go") is True


async def test_messages_sent_during_call_run_afterwards(system: ActorSystem) -> None:
    seen: list[object] = []

    def receive(context: Context) -> object:
        seen.append(context.message)
        if context.message == "first":
            context.send(context.self, "second")
            context.send(context.self, "third")
        return 1

    cell = await settled(system, receive)
    seen.clear()

    call(cell, "first")
    assert seen == ["first"]
    assert call(cell, "not yet") is NOT_INLINE
    await until(lambda: len(seen) == 3)
    assert seen == ["first", "second", "third"]
    assert cell.box is None


async def test_poison_pill_is_not_a_request(system: ActorSystem) -> None:
    cell = await settled(system, returns)

    assert call(cell, POISON_PILL) is NOT_INLINE
    assert cell.is_idle


async def test_stopped_actor_is_not_called(system: ActorSystem) -> None:
    cell = await settled(system, returns)
    await system.root.stop_and_wait(cell.self)

    assert call(cell, "hello") is NOT_INLINE


async def test_applied_context_responds_to_both_callers(system: ActorSystem) -> None:
    kept: list[Any] = []

    def receive(context: Context) -> object:
        if context.message == "keep":
            kept.append(context.capture())
        elif context.message == "swap":
            mine = context.capture()
            context.apply(kept.pop())
            assert context.message == "keep"
            context.respond("for the first")
            context.apply(mine)
            context.respond("for the second")
        return None

    cell = await settled(system, receive)
    first = call(cell, "keep")
    second = call(cell, "swap")

    assert await first == "for the first"
    assert second == "for the second"


async def test_deferred_response_survives_other_requests(
    system: ActorSystem,
) -> None:
    answers: list[object] = []
    asker = await settled(system, lambda context: answers.append(context.message))
    kept: list[Any] = []

    def receive(context: Context) -> object:
        if context.message == "keep":
            kept.append(context.capture())
        elif context.message == "answer the first":
            kept.append(context.sender)
            context.apply(kept.pop(0))
            return "for the first"
        return None

    cell = await settled(system, receive)
    cell.post_user("keep", asker.self)
    second = call(cell, "answer the first")

    assert answers[-1] == "for the first"
    assert type(second) is Future
    kept[0].reply("for the second")
    assert await second == "for the second"


async def test_call_leaves_no_extra_state_in_cell(system: ActorSystem) -> None:
    cell = await settled(system, returns)
    call(cell, "hello")

    assert cell._rare is None
    assert cell.box is None
    assert cell._message is None
    assert cell._sender is None


async def test_last_used_comes_from_coarse_clock(system: ActorSystem) -> None:
    cell = await settled(system, returns)
    system.coarse.now = 12345.0
    call(cell, "hello")

    assert cell.last_used is system.coarse.now
