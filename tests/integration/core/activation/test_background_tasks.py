"""A background task from an earlier turn has no access to the grain's current turn."""

import asyncio

import pytest

from dbgrains import Cluster, ConfigError, Grain, State, readonly
from dbgrains.core.grains.context import ForgetGrain
from dbgrains.state.memory import MemoryStateStore
from tests.support.waiting import until


class Desk(Grain):
    """Runs `act` while a turn waits: in a task of an earlier turn, or in one of the turn itself."""

    async def on_started(self) -> None:
        self.is_waiting, self.has_acted = asyncio.Event(), asyncio.Event()
        self.seen: object = "nothing"
        Desk.last = self

    async def act(self, how: str) -> None:
        await self.is_waiting.wait()
        context = self.context
        try:
            match how:
                case "respond":
                    self.seen = context.respond("of the task")
                case "sender":
                    self.seen = context.sender
                case "headers":
                    self.seen = context.headers.get("user")
                case "forward":
                    context.forward(context.self)
                case "apply later":
                    context.apply(self.captured)
                case "reenter":
                    context.reenter_after(asyncio.gather(), lambda _: setattr(self, "seen", context.sender))
        except ConfigError as error:
            self.seen = type(error).__name__
        self.has_acted.set()

    async def leave_task(self, how: str) -> None:
        self.captured = self.context.capture()
        self.task = asyncio.create_task(self.act(how))

    async def wait(self) -> str:
        self.is_waiting.set()
        await self.has_acted.wait()
        return "of the turn"

    @readonly
    async def look(self) -> None:
        await self.has_acted.wait()

    async def has_seen(self) -> str:
        return repr(self.seen)

    async def _with_own_task(self, _: object = None) -> None:
        await asyncio.gather(self.act("respond"), self.wait())

    async def on_receive(self, message: str) -> str | None:
        match message:
            case "wait":
                return await self.wait()
            case "own task":
                await self._with_own_task()
            case "own task of a callback":
                self.context.reenter_after(asyncio.sleep(0), self._with_own_task)
            case "capture":
                self.captured = self.context.capture()
                self.context.send(self.context.self, "apply")
            case "apply":
                self.context.apply(self.captured)
                await self._with_own_task()
            case _:
                await self.leave_task(message)
                return "left"
        return None


@pytest.mark.slow
@pytest.mark.parametrize("is_left_by_method", [False, True])
@pytest.mark.parametrize("waits_in_method", [False, True])
@pytest.mark.parametrize(
    ("how", "seen"),
    [
        ("respond", None),
        ("sender", None),
        ("headers", None),
        ("reenter", None),
        ("forward", "ConfigError"),
        ("apply later", "ConfigError"),
    ],
)
async def test_old_task_cannot_see_current_call(how, seen, waits_in_method, is_left_by_method, caplog):
    async with Cluster("office", kinds=[Desk]) as cluster:
        desk = cluster.grain(Desk, "1")
        await (desk.leave_task(how) if is_left_by_method else cluster.request("1", "desk", how))

        answer = await (desk.wait() if waits_in_method else cluster.request("1", "desk", "wait", headers={"user": "a"}))

        assert (answer, await desk.has_seen()) == ("of the turn", repr(seen))
        assert ("response dropped because its turn has ended" in caplog.text) == (how == "respond")


async def test_old_task_cannot_respond_to_waiting_call():
    async with Cluster("office", kinds=[Desk]) as cluster:
        desk = cluster.grain(Desk, "1")
        await desk.leave_task("respond")
        grain = Desk.last

        async def let_act():
            await until(lambda: grain.context.running_turns.waiting_count)
            grain.is_waiting.set()

        assert await asyncio.gather(desk.look(), desk.has_seen(), let_act()) == [None, "None", None]


async def test_nothing_to_forward_between_turns():
    async with Cluster("office", kinds=[Desk]) as cluster:
        await cluster.request("1", "desk", "forward")

        Desk.last.is_waiting.set()
        await Desk.last.task

        assert Desk.last.seen == "ConfigError"


@pytest.mark.parametrize("message", ["own task", "own task of a callback", "capture"])
async def test_current_task_responds_to_caller(message):
    async with Cluster("office", kinds=[Desk]) as cluster:
        assert await cluster.request("1", "desk", message) == "of the task"


def desk_within(middleware):
    kind = Desk.kind()
    kind.props = kind.props.with_receive_middleware(middleware)
    return kind


@pytest.mark.parametrize("how", ["respond", "sender", "headers"])
async def test_old_task_cannot_see_call_in_middleware(how):
    async def wait_first(context, following):
        if context.message == "wait":
            await Desk.last.wait()
        return await following(context)

    async with Cluster("office", kinds=[desk_within(wait_first)]) as cluster:
        desk = cluster.grain(Desk, "1")
        await desk.leave_task(how)

        answer = await cluster.request("1", "desk", "wait", headers={"user": "a"})

        assert (answer, await desk.has_seen()) == ("of the turn", "None")


async def test_middleware_task_sees_turn_headers():
    users = []

    async def note(context):
        users.append(context.headers.get("user"))

    async def in_task(context, following):
        await asyncio.gather(note(context))
        return await following(context)

    async with Cluster("office", kinds=[desk_within(in_task)]) as cluster:
        await cluster.request("1", "desk", "own task", headers={"user": "a"})

        assert users[-1] == "a"


async def test_task_of_replaced_on_receive_responds_to_caller():
    class Changing(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0)
            self.on_receive = self._in_task

        async def _in_task(self, message: str) -> None:
            async def respond() -> None:
                self.context.respond("of the task")

            await asyncio.create_task(respond())

    async with Cluster("office", kinds=[Changing]) as cluster:
        assert await cluster.request("1", "changing", "ask") == "of the task"


async def test_old_task_cannot_see_sender_of_deletion(monkeypatch):
    is_deleting, has_looked = asyncio.Event(), asyncio.Event()
    senders = []

    async def write_slowly(*arguments, write=MemoryStateStore.write):
        is_deleting.set()
        await has_looked.wait()
        return await write(*arguments)

    class Note(Grain, transactional=False):
        text = State(str, default="")

        async def leave_task(self) -> None:
            await self.text.save("old")
            self.task = asyncio.create_task(self._look())

        async def _look(self) -> None:
            await is_deleting.wait()
            senders.append(self.context.sender)
            has_looked.set()

    async with Cluster("office", kinds=[Note]) as cluster:
        await cluster.grain(Note, "1").leave_task()
        monkeypatch.setattr(MemoryStateStore, "write", write_slowly)

        await cluster.request("1", "note", ForgetGrain("note", "1"))

    assert senders == [None]
