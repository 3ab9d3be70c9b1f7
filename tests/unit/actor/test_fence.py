"""An actor whose lease has expired starts no turn and sends nothing."""

import asyncio
from typing import Any

import pytest

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.context import Context
from dbgrains.actor.fence import NEVER
from dbgrains.actor.mailbox import bounded
from dbgrains.actor.mailbox.batching import batching
from dbgrains.actor.messages import Lifecycle
from dbgrains.actor.process import ReplyTo
from dbgrains.actor.props import Props
from dbgrains.actor.scheduler.inline import NOT_INLINE, call_inline
from dbgrains.actor.system import ActorSystem
from dbgrains.errors import FencedError, NotHereError, Outcome, RequestCancelledError, StorageUnavailableError
from tests.support.waiting import until
from tests.unit.actor.fences import Lease, fenced
from tests.unit.support.actors import echo, name_of


@pytest.fixture
def lease() -> Lease:
    return Lease()


def plain(context: Context) -> object:
    return context.message


@pytest.mark.parametrize("receive", [plain, echo])
async def test_messages_wait_in_order_until_fence_opens(system: ActorSystem, lease: Lease, receive: Any) -> None:
    seen: list[object] = []

    def recording(context: Context) -> object:
        seen.append(context.message)
        return receive(context) if receive is plain else context.message

    cell = fenced(system, recording, lease.fence)
    assert await system.root.request_async(cell.self, "open") == "open"
    seen.clear()
    lease.run_out()

    assert call_inline(cell, "no", None, 30.0) is NOT_INLINE
    requests = [system.root.request_future(cell.self, n) for n in range(5)]
    await until(lambda: "parked=1" in repr(lease.fence))
    assert seen == []
    lease.renew()

    assert [await request for request in requests] == list(range(5))
    assert seen == list(range(5))


async def test_closing_during_turn_withholds_reply(system: ActorSystem, lease: Lease) -> None:
    def loses_its_lease(context: Context) -> object:
        if not isinstance(context.message, Lifecycle):
            lease.fence.shut()
        return "secret"

    cell = fenced(system, loses_its_lease, lease.fence)
    with pytest.raises(FencedError) as caught:
        await system.root.request_async(cell.self, "hello")
    assert caught.value.outcome is Outcome.MAY_HAVE_RUN

    lease.renew()
    with pytest.raises(FencedError):
        await system.root.request_future(cell.self, "hello")


@pytest.mark.parametrize("respond", [False, True])
async def test_closing_during_await_withholds_reply(system: ActorSystem, lease: Lease, respond: bool) -> None:
    go = asyncio.Event()

    async def waits(context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        await go.wait()
        if respond:
            context.respond("secret")
            return None
        return "secret"

    cell = fenced(system, waits, lease.fence)
    request = system.root.request_future(cell.self, "hello")
    await until(lambda: system.workers.waiting_turns == 1)
    lease.run_out()
    go.set()

    with pytest.raises(FencedError):
        await request


async def test_deferred_reply_is_fenced(system: ActorSystem, lease: Lease) -> None:
    kept: list[ReplyTo] = []

    def keeps(context: Context) -> None:
        if not isinstance(context.message, Lifecycle):
            assert isinstance(context.sender, ReplyTo)
            kept.append(context.sender)

    cell = fenced(system, keeps, lease.fence)
    first, second, third = (system.root.request_future(cell.self, n) for n in range(3))
    await until(lambda: len(kept) == 3)

    kept[0].reply("in time")
    lease.run_out()
    kept[1].reply("too late")
    lease.renew()
    await system.root.stop_and_wait(cell.self)
    kept[2].reply("after its end")

    assert await first == "in time"
    for late in (second, third):
        with pytest.raises(FencedError):
            await late


@pytest.mark.parametrize(
    "effect",
    [
        lambda context, other: context.send(other, "x"),
        lambda context, other: context.request(other, "x"),
        lambda context, other: context.request_future(other, "x"),
        lambda context, other: context.forward(other),
    ],
    ids=["send", "request", "request_future", "forward"],
)
async def test_fenced_actor_sends_nothing(system: ActorSystem, lease: Lease, effect: Any) -> None:
    seen: list[object] = []
    other = system.root.spawn(Props.from_function(lambda context: seen.append(context.message)))
    raised: list[BaseException] = []

    def acts(context: Context) -> object:
        if isinstance(context.message, Lifecycle):
            return None
        lease.run_out()
        try:
            effect(context, other)
        except FencedError as error:
            raised.append(error)
        lease.renew()
        return 1

    cell = fenced(system, acts, lease.fence)
    await system.root.request_async(cell.self, "go")

    assert len(raised) == 1
    assert [name_of(message) for message in seen] == ["Started"]


async def test_construction_waits_for_open_fence(system: ActorSystem, lease: Lease) -> None:
    lease.fence.shut()
    made: list[str] = []

    def producer() -> Any:
        made.append("made")
        return type("Actor", (), {"receive": lambda self, context: "alive"})()

    cell = ActorCell(system, Props.from_producer(producer), "a", fence=lease.fence)
    system.registry.add("a", cell)
    cell.start()
    request = system.root.request_future(cell.self, "hello")
    await asyncio.sleep(0)
    assert made == []
    lease.renew()

    assert await request == "alive"


async def test_move_to_open_fence_resumes_actor(system: ActorSystem, lease: Lease) -> None:
    other = Lease()
    cell = fenced(system, plain, lease.fence)
    lease.run_out()
    request = system.root.request_future(cell.self, "hello")
    await until(lambda: "parked=1" in repr(lease.fence))
    shut = Lease(NEVER)
    cell.change_fence(shut.fence)
    assert ("parked=0" in repr(lease.fence), "parked=1" in repr(shut.fence)) == (True, True)
    cell.change_fence(other.fence)

    assert await request == "hello"
    assert cell.fence is other.fence
    cell.change_fence(None)
    assert await system.root.request_async(cell.self, "free") == "free"


async def test_redundant_open_is_harmless(system: ActorSystem, lease: Lease) -> None:
    go = asyncio.Event()

    async def waits(context: Context) -> object:
        if context.message == "wait":
            await go.wait()
        return context.message

    cell = fenced(system, waits, lease.fence)
    first = system.root.request_future(cell.self, "wait")
    await until(lambda: system.workers.waiting_turns == 1)
    lease.run_out()
    second = system.root.request_future(cell.self, "second")
    lease.renew()
    lease.renew()
    cell.fence_opened()
    go.set()

    assert (await first, await second) == ("wait", "second")
    assert cell.is_idle


def storage_away() -> StorageUnavailableError:
    return StorageUnavailableError("away")


@pytest.mark.parametrize("mailbox", [None, bounded(10), batching(5)])
async def test_rejecting_fence_fails_only_requests(system: ActorSystem, lease: Lease, mailbox: Any) -> None:
    seen: list[object] = []
    props = Props.from_function(lambda context: seen.append(context.message))
    cell = ActorCell(system, props if mailbox is None else props.with_mailbox(mailbox), "waiting", fence=lease.fence)
    system.registry.add(cell.id, cell)
    cell.start()
    lease.run_out()
    before = [system.root.request_future(cell.self, n) for n in range(2)]
    system.root.send(cell.self, "told")
    before.append(system.root.request_future(cell.self, 2))
    await until(lambda: "parked=1" in repr(lease.fence))

    lease.fence.reject_requests(storage_away)
    after = system.root.request_future(cell.self, 3)

    for request in (*before, after):
        with pytest.raises(StorageUnavailableError):
            await request
    seen.clear()
    lease.renew()
    await until(lambda: seen)
    assert [getattr(message, "messages", [message]) for message in seen] == [["told"]]


async def test_reopening_resets_rejection(system: ActorSystem, lease: Lease) -> None:
    cell = fenced(system, plain, lease.fence)
    lease.run_out()
    lease.fence.reject_requests(storage_away)
    with pytest.raises(StorageUnavailableError):
        await system.root.request_async(cell.self, "no")
    lease.renew()
    assert await system.root.request_async(cell.self, "yes") == "yes"

    lease.run_out()
    waits = system.root.request_future(cell.self, "later")
    await until(lambda: "parked=1" in repr(lease.fence))
    assert not waits.done
    lease.renew()

    assert await waits == "later"


async def test_stopping_fenced_actor_fails_its_callers(system: ActorSystem, lease: Lease) -> None:
    cell = fenced(system, plain, lease.fence)
    lease.run_out()
    request = system.root.request_future(cell.self, "hello")
    await until(lambda: "parked=1" in repr(lease.fence))
    cell.stop_cell()

    with pytest.raises(NotHereError, match="nothing was run"):
        await request
    await until(lambda: cell.is_stopped)
    assert "parked=0" in repr(lease.fence)


async def test_turn_is_cancelled_with_given_error(system: ActorSystem) -> None:
    seen: list[str] = []

    async def waits(context: Context) -> object:
        if context.message == "wait":
            try:
                await asyncio.Event().wait()
            except asyncio.CancelledError:
                seen.append("cancelled")
                raise
        return context.message

    pid = system.root.spawn(Props.from_function(waits))
    cell = system.registry.get(pid.id)
    assert isinstance(cell, ActorCell)
    request = asyncio.create_task(system.root.request_async(pid, "wait"))
    await until(lambda: system.workers.waiting_turns == 1)
    error = RequestCancelledError("dropped", outcome=Outcome.MAY_HAVE_RUN)

    assert cell.cancel_turn(error)
    with pytest.raises(RequestCancelledError, match="dropped"):
        await request
    assert seen == ["cancelled"]
    assert not cell.cancel_turn(error)
    assert await system.root.request_async(pid, "still here") == "still here"


async def test_cell_subclass_overrides_id_and_cleanup(system: ActorSystem) -> None:
    gone: list[str] = []

    class Hosted(ActorCell):
        __slots__ = ("key",)

        @property
        def id(self) -> str:
            return f"@hosted/{self.key}"

        def describe(self) -> str:
            return f"hosted {self.key}"

        def _on_cell_stopped(self) -> None:
            gone.append(self.key)

        def rejection(self) -> NotHereError:
            return NotHereError(f"{self.key} has moved")

    live: dict[str, Hosted] = {}
    system.registry.add_namespace("@hosted", lambda name: lambda: live.get(name))
    cell = Hosted(system, Props.from_function(echo))
    cell.key = "k"
    live["k"] = cell
    cell.start()

    assert cell.self.id == "@hosted/k"
    assert await system.root.request_async(cell.self, "hello") == "hello"
    await system.root.stop_and_wait(cell.self)
    assert gone == ["k"]
    with pytest.raises(NotHereError, match="k has moved"):
        await system.root.request_async(cell.self, "hello")
