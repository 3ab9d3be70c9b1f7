"""Mixed-version clusters: a call that an older member cannot decode runs on a newer member."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any, ClassVar

import pytest
from rich.console import Console

from dbgrains import (
    ActivationFailedError,
    Cluster,
    ClusterConfig,
    ClusterIdentity,
    DbgrainsError,
    Grain,
    Outcome,
    Reminders,
    SerializationError,
    State,
    StateList,
    StateMap,
    UnknownMessageTypeError,
    oneway,
    reentrant,
)
from dbgrains.cli.commands.top_command import tables
from dbgrains.jobs.queue.memory import MemoryReminderStore
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.jobs.queue.rules import after_loss
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import ClusterView, Survey
from dbgrains.testing.cluster_fixture import ClusterFixture, cluster_of
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_with_client
from tests.support.topics import subscribe_as_stored
from tests.support.waiting import until


class Old(Grain, kind="cart"):
    async def add(self, sku: str) -> str:
        return "old"

    async def removed(self) -> str:
        return "old"


class New(Grain, kind="cart"):
    async def add(self, sku: str, gift: bool = False) -> str:
        return "new"

    async def clear(self) -> str:
        return "new"


async def carts(cluster: ClusterFixture, grain: type[Grain], method: str, *args: object, count: int = 40) -> set[str]:
    """Call a method of many carts concurrently, and return the distinct results."""
    calls = [getattr(cluster.client.grain(grain, str(number), timeout=20), method)(*args) for number in range(count)]
    return set(await asyncio.gather(*calls))


async def test_grains_activate_where_method_exists():
    async with cluster_of(2, kinds=[Old], client=True) as cluster:
        await cluster.add_member([New])

        assert await carts(cluster, New, "clear") == {"new"}


async def test_active_grains_move_to_newer_member():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        assert await carts(cluster, Old, "add", "tea") == {"old"}
        newer = await cluster.add_member([New])

        assert await carts(cluster, New, "clear") == {"new"}
        assert await carts(cluster, Old, "add", "tea") == {"new"}
        assert len(list(newer.activations())) == 40


@pytest.mark.gate
async def test_move_under_load_fails_no_call():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        answers: list[str] = []
        over = asyncio.Event()

        async def call_often(web: Cluster) -> None:
            while not over.is_set():
                answers.append(await web.grain(Old, "ada", timeout=20).add("tea"))

        callers = [asyncio.create_task(call_often(await cluster.add_client())) for _ in range(5)]
        await until(lambda: len(answers) > 50)
        await cluster.add_member([New])

        assert await cluster.client.grain(New, "ada", timeout=20).clear() == "new"

        count = len(answers)
        await until(lambda: len(answers) > count + 50)
        over.set()
        await asyncio.gather(*callers)
        assert set(answers[count + 10 :]) == {"new"}
        assert answers.index("new") <= count + 10


@pytest.mark.slow
async def test_new_argument_moves_grain():
    async with cluster_of(3, kinds=[Old], client=True) as cluster:
        assert await carts(cluster, New, "add", "tea") == {"old"}
        await cluster.add_member([New])

        assert await carts(cluster, New, "add", "tea", True) == {"new"}


class OldDiary(Grain, kind="diary"):
    lines: ClassVar[list[str]]

    @oneway
    async def note(self, text: str) -> None:
        self.lines.append(text)


class Diary(Grain, kind="diary"):
    @oneway
    async def note(self, text: str, mood: str = "") -> None:
        OldDiary.lines.append(text + mood)


async def test_new_one_way_argument_moves_grain():
    OldDiary.lines = []
    async with cluster_of(1, kinds=[OldDiary], client=True) as cluster:
        diary = cluster.client.grain(Diary, "ada", timeout=20)
        await diary.note("rain")
        await cluster.add_member([Diary])

        await diary.note("sun", "!")

        await until(lambda: OldDiary.lines == ["rain", "sun!"])


async def test_undecodable_local_one_way_call_is_rejected():
    async with cluster_of(1, kinds=[OldDiary]) as cluster:
        with pytest.raises(SerializationError, match="2 arguments"):
            await cluster.members[0].grain(Diary, "ada").note("sun", "!")


async def test_call_awaiting_new_member_blocks_no_others():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        cart = cluster.client.grain(New, "ada", timeout=20)
        clear = asyncio.create_task(cart.clear())
        await until(lambda: len(cluster.client._dispatcher.rerouting) == 1)
        assert await cart.add("tea") == "old"
        assert not clear.done()

        await cluster.add_member([New])

        assert await clear == "new"


@pytest.mark.gate
async def test_timeout_names_outdated_members():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        older = cluster.members[0].member_id

        with pytest.raises(UnknownMessageTypeError, match=f"cart/clear.*(?s:.)*Too old for it: {older}"):
            await cluster.client.grain(New, "ada", timeout=0.3).clear()


@pytest.mark.slow
async def test_grains_never_move_to_older_member():
    """After a roll-back the old version is the newest member."""
    async with cluster_of(1, kinds=[New], client=True) as cluster:
        last = await cluster.add_member([Old])
        known = {number for number in range(40) if await cluster.client.grain(Old, str(number)).add("tea") == "old"}
        number = str(known.pop())

        with pytest.raises(UnknownMessageTypeError, match=f"Too old for it: {last.member_id}"):
            await cluster.client.grain(New, number, timeout=2).clear()
        assert await cluster.client.grain(New, number).add("tea") == "old"


@pytest.mark.slow
def test_any_deadline_names_outdated_member():
    """The call alternates between the outdated member and a member that redirects it to the grain."""

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        await sim.add_member("new")
        kinds[:] = [Old]
        last, client = await sim.add_member("old"), await sim.add_client("client")
        for number in map(str, range(40)):
            if await client.process.run(client.cluster.grain(Old, number).add("tea")) == "old":
                break

        errors = []
        for milliseconds in range(100, 400, 3):
            with pytest.raises(DbgrainsError) as caught:
                await client.process.run(client.cluster.grain(New, number, timeout=milliseconds / 1000).clear())
            errors.append(caught.value)

        texts = [str(error) for error in errors if error.outcome is Outcome.NOT_STARTED]  # others were in flight
        assert len(texts) > len(errors) / 2
        assert [text for text in texts if f"Too old for it: {last.id}" not in text] == []

    kinds: list[type] = [New]
    Simulation(Stage(kinds=lambda _: list(kinds)), seed=1).run(scenario)


@pytest.mark.slow
async def test_rollback_loses_no_call():
    async with cluster_of(2, kinds=[Old], client=True) as cluster:
        first, _ = cluster.members
        answers: list[str] = []
        over = asyncio.Event()

        async def call_often(name: str) -> None:
            while not over.is_set():
                answers.append(await cluster.client.grain(Old, name, timeout=20).add("tea"))

        callers = [asyncio.create_task(call_often(str(number))) for number in range(10)]
        newer = await cluster.add_member([New])
        await cluster.leave(first)
        assert await carts(cluster, New, "clear", count=10) == {"new"}

        await cluster.add_member([Old])
        await cluster.leave(newer)

        count = len(answers)
        await until(lambda: len(answers) > count + 100)
        over.set()
        await asyncio.gather(*callers)
        assert set(answers[count + 20 :]) == {"old"}


class Broken(New, kind="cart"):
    async def on_started(self) -> None:
        raise RuntimeError("a column is missing")


@pytest.mark.gate
async def test_grains_stay_if_new_version_fails_to_start():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        assert await carts(cluster, Old, "add", "tea") == {"old"}
        older, newer = cluster.members[0], await cluster.add_member([Broken])
        await until(lambda: newer._running_node("test").gossiper.machine.loads("cart").get(older.member_id))

        assert await carts(cluster, Old, "add", "tea", count=80) == {"old"}
        with pytest.raises(ActivationFailedError, match="a column is missing"):
            await cluster.client.grain(New, "1", timeout=5).clear()
        assert await carts(cluster, Old, "add", "tea", count=80) == {"old"}


async def test_invalid_arguments_move_no_grain():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        assert await cluster.client.grain(Old, "ada").add("tea") == "old"
        await cluster.add_member([New])

        wrong: Any = 5
        with pytest.raises(SerializationError, match="argument 'sku'"):
            await cluster.client.grain(New, "ada").add(wrong)
        assert await cluster.client.grain(Old, "ada").add("tea") == "old"


@pytest.mark.gate
async def test_operators_see_mixed_versions():
    async with cluster_of(1, kinds=[Old], client=True) as cluster:
        survey, older = Survey(Inspector(cluster.client, timeout_s=10)), cluster.members[0]
        await cluster.add_member([New])

        async def seen(condition: Callable[[ClusterView], bool]) -> ClusterView:
            async with asyncio.timeout(20):
                while not condition(view := await survey.look()):
                    await asyncio.sleep(0.02)
            return view

        view = await seen(lambda view: any(member.outdated_kinds for member in view.members))
        assert {member.id for member in view.members if member.outdated_kinds == ["cart"]} == {older.member_id}
        console = Console(width=200)
        with console.capture() as shown:
            console.print(tables(view, None))
        assert "mixed versions: 1 of 2 members run an earlier deployment of cart" in shown.get()

        await cluster.leave(older)
        view = await seen(lambda view: "one version again" in [event.what for event in view.events])
        assert not any(member.outdated_kinds for member in view.members)


@pytest.mark.parametrize(("method", "arguments"), [("clear", ()), ("add", ("tea", True))])
@pytest.mark.parametrize("is_tracked", [False, True])
async def test_outbox_calls_run_on_newer_member(method: str, arguments: tuple[Any, ...], is_tracked: bool, monkeypatch):
    store, losses = MemoryReminderStore(), []
    monkeypatch.setattr("dbgrains.jobs.queue.starts.is_tracked", lambda *_, **__: is_tracked)
    monkeypatch.setattr("dbgrains.outbox.attempts.after_loss", lambda *args: losses.append(args) or after_loss(*args))
    async with cluster_of(1, kinds=[Old], client=True, extensions=lambda: [Reminders(store)]) as cluster:
        client, older = cluster.client, cluster.members[0]
        await client.outbox.call(client.grain(Old, "0").add, "tea")
        await until(lambda: not store.table.entries)
        await cluster.add_member([New])

        for number in range(10):
            await client.outbox.call(getattr(client.grain(New, str(number)), method), *arguments)
        await until(lambda: not store.table.entries, timeout=20)

        assert cluster.owner_of("0", QUEUE_KIND) is older
        assert losses == []


@dataclass(frozen=True)
class OldSeat:
    name: str
    paid: bool = False


@dataclass(frozen=True)
class Seat(OldSeat):
    voucher: str = ""


class OldHall(Grain, kind="hall", transactional=False):
    best = State(OldSeat)
    seats = StateMap(str, OldSeat)
    last = StateList(OldSeat, maxlen=5)

    async def pay(self, number: str) -> None:
        seat = replace(await self.seats.get(number, OldSeat("nobody")), paid=True)
        await self.seats.put(number, seat)
        await self.best.save(seat)
        await self.last.append(seat)


class Hall(Grain, kind="hall", transactional=False):
    best = State(Seat)
    seats = StateMap(str, Seat)
    last = StateList(Seat, maxlen=5)

    async def book(self, number: str, seat: Seat) -> None:
        await self.seats.put(number, seat)
        await self.best.save(seat)
        await self.last.append(seat)

    async def told(self, number: str) -> list[Seat | None]:
        return [self.best.value, await self.seats.get(number), *self.last]


async def test_older_member_preserves_unknown_fields():
    async with cluster_of(1, kinds=[Hall], client=True) as cluster:
        client, newer = cluster.client, cluster.members[0]
        await client.grain(Hall, "main").book("A1", Seat("Ada", voucher="XMAS"))
        older = await cluster.add_member([OldHall])
        await cluster.leave(newer)

        await client.grain(OldHall, "main", timeout=20).pay("A1")
        await client.grain(OldHall, "main", timeout=20).pay("A1")

        await cluster.add_member([Hall])
        await cluster.leave(older)
        paid = Seat("Ada", True, "XMAS")
        best, stored, first, *_ = await client.grain(Hall, "main", timeout=20).told("A1")
        assert (best, stored, first) == (paid, paid, Seat("Ada", voucher="XMAS"))


class RaisedHall(Hall, OldHall, kind="hall"):
    best = State(Seat, version=2)


@pytest.mark.slow
async def test_newer_state_activates_on_compatible_member():
    """This holds even if most members are older."""
    async with cluster_of(5, kinds=[OldHall], client=True) as cluster:
        newer = await cluster.add_member([RaisedHall])
        halls = [str(number) for number in range(30)]
        seat = Seat("Ada", voucher="XMAS")
        await asyncio.gather(*(cluster.client.grain(RaisedHall, hall, timeout=20).book("A1", seat) for hall in halls))
        await cluster.add_member([RaisedHall])
        await cluster.leave(newer)

        await asyncio.gather(*(cluster.client.grain(OldHall, hall, timeout=20).pay("A1") for hall in halls))

        best, *_ = await cluster.client.grain(RaisedHall, "1", timeout=20).told("A1")
        assert best == Seat("Ada", True, "XMAS")


@dataclass(frozen=True)
class Wave:
    times: int


class Quiet(Grain, kind="person"):
    async def on_receive(self, message: Any) -> object:
        return "old"


class Polite(Grain, kind="person"):
    async def on_receive(self, message: Any) -> object:
        return f"waves {message.times} times"


class Reader(Grain):
    read: ClassVar[list[object]] = []

    async def on_receive(self, message: Any) -> None:
        self.read.append(message)


@pytest.mark.gate
async def test_new_message_type_moves_reliable_subscriber():
    async with cluster_of(2, kinds=[Reader], client=True, topics=True) as cluster:
        client, ada = cluster.client, ClusterIdentity("reader", "ada")
        client.remote.serializers.register(Wave)
        await subscribe_as_stored(client, "news", ada, guarantee="at_least_once")
        await client.publisher().publish("news", "hello", wait_for="delivered")

        newer = await cluster.add_member()
        newer.remote.serializers.register(Wave)
        await client.publisher().publish("news", Wave(3))

        await until(lambda: Wave(3) in Reader.read, timeout=20)
        assert ada in newer.activations()


@pytest.mark.slow
@pytest.mark.parametrize("calls_back", [None, "on the old member", "on any member"])
def test_moving_call_follows_accepted_one_way_calls(calls_back: str | None):
    ran: list[object] = []

    class Clerk(Grain):
        async def check(self) -> None:
            await self.context.grain(Till, "a").look()

    class Till(Grain, kind="till"):
        @oneway
        async def add(self, number: int) -> None:
            await asyncio.sleep(0.05)
            if calls_back:
                await self.context.grain(Clerk, str(number) if calls_back == "on any member" else "one").check()
            ran.append(number)

        @reentrant
        async def look(self) -> None:
            pass

    class NewTill(Till, kind="till"):
        async def close(self) -> None:
            ran.append("closed")

    async def scenario(sim: Simulation) -> None:
        client = await start_with_client(sim, ["old"])

        async def add(numbers: range) -> None:
            for number in numbers:
                await client.cluster.grain(NewTill, "a").add(number)

        await client.process.run(add(range(1)))
        await sim.sleep(1)
        kinds[:] = [NewTill, Clerk]
        await sim.add_member("new")
        await sim.sleep(2)
        await client.process.run(add(range(1, 30)))
        await client.process.run(client.cluster.grain(NewTill, "a").close())

        assert ran == [*range(30), "closed"]

    kinds: list[type] = [Till, Clerk]
    Simulation(Stage(kinds=lambda _: list(kinds), config=ClusterConfig()), seed=1).run(scenario)


async def test_new_message_type_moves_grain():
    async with cluster_of(1, kinds=[Quiet], messages=[], client=True) as cluster:
        client = cluster.client
        client.remote.serializers.register(Wave)
        assert await client.request("ada", "person", "hello") == "old"

        newer = await cluster.add_member([Polite])
        newer.remote.serializers.register(Wave)

        assert await client.request("ada", "person", Wave(3), 20) == "waves 3 times"
