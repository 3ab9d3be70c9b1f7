"""Backpressure on one-way calls to a full receiver on another member."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from structlog.testing import capture_logs

from dbgrains import Cluster, Grain, SingleNodeIdentityLookup, Topics, oneway
from dbgrains.config import ClusterConfig, TopicsConfig
from dbgrains.core.messaging.store_and_forward import StoreAndForward
from dbgrains.errors import DbgrainsError, QueueTimeoutError
from dbgrains.model.identity import TOPIC_KIND
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import start_members, start_with_client
from tests.support.waiting import until

ROOM = 5


class Clerk(Grain):
    async def on_started(self) -> None:
        self.notes: list[int] = []

    async def noted(self) -> list[int]:
        return self.notes

    @oneway
    async def note(self, number: int, takes_s: float) -> None:
        await asyncio.sleep(takes_s)
        self.notes.append(number)

    @oneway
    async def pass_on(self, other: str, number: int) -> None:
        await asyncio.sleep(0.1)
        await self.context.grain(Clerk, other).note(number, 0.0)

    @oneway
    async def have_printed(self, number: int) -> None:
        await self.context.grain(Printer, "news").print(number)

    async def tell(self, other: str, number: int, takes_s: float) -> str:
        try:
            await self.context.grain(Clerk, other).note(number, takes_s)
        except DbgrainsError as error:
            return type(error).__name__
        return "told"

    async def publish(self, number: int) -> int:
        return (await self.context.cluster.publisher().publish("news", number)).accepted


class Printer(Grain):
    """A slow grain that calls nobody."""

    async def on_started(self) -> None:
        self.printed: list[int] = []

    async def pages(self) -> list[int]:
        return self.printed

    @oneway
    async def print(self, number: int) -> None:
        await asyncio.sleep(3)
        self.printed.append(number)


def run_with_remote_clerk(seed: int, kind: str, scenario: Callable[[Simulation, Any, str], Awaitable[None]]) -> None:
    """Run a scenario with a client, and the name of a clerk on another member than the grain "news" of this kind."""

    async def whole(sim: Simulation) -> None:
        client = await start_with_client(sim, "abc")
        await client.process.run(client.cluster.get("news", kind))
        for name in map(str, range(100)):
            await client.process.run(client.cluster.get(name, "clerk"))
            if sim.owner(name, "clerk") is not sim.owner("news", kind):
                return await scenario(sim, client, name)
        raise AssertionError("all clerks are on one member")

    stage = Stage(
        kinds=lambda _: [Clerk, Printer],
        config=ClusterConfig(mailbox_count_max=ROOM),
        extensions=lambda sim: [Topics(sim.topics, TopicsConfig(backlog_count_max=ROOM))],
    )
    Simulation(stage, seed=seed).run(whole)


@pytest.mark.slow
def test_grain_waits_for_full_remote_topic(seed: int):
    async def slow(context: Any) -> None:
        await asyncio.sleep(1)

    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        run, clerk = client.process.run, client.cluster.grain(Clerk, name)
        await run(client.cluster.subscribe("news", slow, guarantee="at_least_once"))

        accepted = [await run(clerk.publish(number)) for number in range(20)]

        assert accepted == [1] * 20

    run_with_remote_clerk(seed, TOPIC_KIND, scenario)


@pytest.mark.slow
def test_permanently_full_receiver_fails_sender(seed: int):
    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        clerk = client.cluster.grain(Clerk, name, timeout=60)

        ends = [await client.process.run(clerk.tell("news", number, 15.0)) for number in range(ROOM + 2)]

        assert ends == ["told"] * (ROOM + 1) + ["QueueTimeoutError"]

    run_with_remote_clerk(seed, "clerk", scenario)


@pytest.mark.slow
def test_frozen_receiver_releases_sender_with_warning(seed: int):
    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        clerk = client.cluster.grain(Clerk, name)
        for number in range(ROOM + 1):
            await client.process.run(clerk.tell("news", number, 15.0))
        telling = client.spawn(clerk.tell("news", 99, 0.0))
        await sim.sleep(1)
        assert not telling.done()

        sim.owner("news", "clerk").pause(20)
        await sim.sleep(0.3)

        assert telling.result() == "told"
        await sim.sleep(30)

    with capture_logs() as logs:
        run_with_remote_clerk(seed, "clerk", scenario)

    first = next(line for line in logs if line["event"] == "call failed after its caller went on")
    assert (first["log_level"], first["kind"], first["identity"]) == ("warning", "clerk", "news")


@pytest.mark.gate
def test_mutual_senders_do_not_deadlock(seed: int):
    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        one, other = client.cluster.grain(Clerk, name), client.cluster.grain(Clerk, "news")
        for number in range(ROOM + 3):
            client.spawn(one.pass_on("news", number))
            client.spawn(other.pass_on(name, number))

        await sim.sleep(5)

        assert [await client.process.run(clerk.noted()) for clerk in (one, other)] == [list(range(ROOM + 3))] * 2

    run_with_remote_clerk(seed, "clerk", scenario)


@pytest.mark.thorough
def test_slow_receiver_loses_no_call(seed: int):
    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        for number in range(30):
            await client.process.run(client.cluster.grain(Clerk, name).have_printed(number))

        await sim.sleep(90)

        assert await client.process.run(client.cluster.grain(Printer, "news").pages()) == list(range(30))

    run_with_remote_clerk(seed, "printer", scenario)


@pytest.mark.slow
def test_slow_starting_receiver_runs_all_calls(seed: int):
    got: list[str] = []

    class Archive(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.5)

        @oneway
        async def keep(self, name: str) -> None:
            await asyncio.sleep(2)
            got.append(name)

    class Sensor(Grain):
        async def report(self) -> None:
            await self.context.grain(Archive, "all").keep(self.context.identity)

    names = list("abcdefghijkl")

    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "abc")
        await asyncio.gather(*(members[0].process.run(members[0].cluster.grain(Sensor, n).report()) for n in names))
        await sim.sleep(60)

    kinds = [Archive.kind(mailbox_count_max=2), Sensor]
    Simulation(Stage(kinds=lambda _: kinds, config=ClusterConfig()), seed=seed).run(scenario)

    assert sorted(got) == names


@pytest.mark.slow
def test_heavy_mutual_senders_resume_after_stall(seed: int):
    got: dict[str, list[int]] = {"east": [], "west": []}

    class East(Grain):
        @oneway
        async def work(self, number: int) -> None:
            await asyncio.sleep(0.02)
            await self.context.grain(West if type(self) is East else East, "depot").note(number, bytes(100_000))

        @oneway
        async def note(self, number: int, page: bytes) -> None:
            got["east" if type(self) is East else "west"].append(number)

    class West(East):
        pass

    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "ab")
        await sim.sleep(2)
        for number in range(80):
            for member, kind in zip(members, (East, West), strict=True):
                member.spawn(member.cluster.grain(kind, "depot", timeout=60).work(number))
        await sim.sleep(0.6)

        members[0].pause(0.3)
        await sim.sleep(20)

    kinds = [[East], [West]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(mailbox_count_max=50)), seed=seed).run(scenario)

    assert got == {"east": list(range(80)), "west": list(range(80))}


def relay(seed: int, members: str, way: str, turn_s: dict[str, float], count: int) -> tuple[list[int], int]:
    """Let ten callers send numbers along `way`, which has a letter for each grain.

    Returns the numbers that reached the last grain, and the peak number in flight.
    """
    sent: list[int] = []
    done: list[int] = []
    most = 0

    class Station(Grain):
        @oneway
        async def take(self, number: int, place: int) -> None:
            nonlocal most
            await asyncio.sleep(turn_s.get(way[place], 0))
            most = max(most, len(sent) - len(done))
            if way[place + 1 :]:
                await self.context.grain(Station, way[place + 1]).take(number, place + 1)
            else:
                done.append(number)

    async def keep_sending(cluster: Any, numbers: Any) -> None:
        for number in numbers:
            await cluster.grain(Station, way[0], timeout=600).take(number, 0)
            sent.append(number)

    async def scenario(sim: Simulation) -> None:
        await start_members(sim, members)
        client, numbers = await sim.add_client("client"), iter(range(count))
        for _ in range(10):
            client.spawn(keep_sending(client.cluster, numbers))
        await sim.until(lambda: len(done) == count, 2 * count * sum(turn_s.get(name, 0) for name in way))

    Simulation(Stage(kinds=lambda _: [Station], config=ClusterConfig(mailbox_count_max=20)), seed=seed).run(scenario)
    return done, most


@pytest.mark.thorough
@pytest.mark.parametrize("members", ["a", "abc"])
@pytest.mark.parametrize(
    ("way", "turn_s"),
    [("xyz", {"y": 0.6}), ("xyz", {"z": 0.6}), ("xyx", {"y": 0.6}), ("xyzx", {"x": 0.1, "z": 0.1}), ("xx", {"x": 0.1})],
    ids=["slow in the middle", "slow at the end", "there and back", "a circle", "to itself"],
)
def test_backpressure_propagates_through_chain(seed: int, members: str, way: str, turn_s: Any):
    done, most = relay(seed, members, way, turn_s, 300)

    assert sorted(done) == list(range(300))
    assert most < 200


@pytest.mark.thorough
@pytest.mark.parametrize("way", ["xxxxx", "xyxyxyx"])
def test_multi_turn_calls_apply_backpressure(seed: int, way: str):
    done, most = relay(seed, "a", way, {"x": 0.01, "y": 0.01}, 800)

    assert sorted(done) == list(range(800))
    assert most < 300


@pytest.mark.gate
def test_waiting_call_reaches_next_activation(seed: int):
    got: list[int] = []

    class Mailer(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(3)

        @oneway
        async def send(self, number: int) -> None:
            if number == 0:
                await asyncio.sleep(8)
                self.context.deactivate()
            got.append(number)

    class Shop(Grain):
        async def sell(self) -> None:
            for number in range(ROOM + 2):
                await self.context.grain(Mailer, "all").send(number)

    async def scenario(sim: Simulation) -> None:
        members = await start_members(sim, "ab")
        await sim.sleep(2)
        await members[0].process.run(members[0].cluster.grain(Shop, "tea", timeout=60).sell())
        await sim.sleep(20)

    kinds = [[Shop], [Mailer]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(mailbox_count_max=ROOM)), seed=seed).run(
        scenario
    )

    assert got == list(range(ROOM + 2))


@pytest.mark.slow
@pytest.mark.parametrize("has_keys", [False, True])
async def test_order_survives_reactivation(has_keys: bool):
    got: list[int] = []
    may_end, may_go_on = asyncio.Event(), asyncio.Event()

    class Mailer(Grain):
        @oneway
        async def send(self, number: int) -> None:
            await (may_go_on if number else may_end).wait()
            got.append(number)
            if number == 0:
                self.context.deactivate()

    kinds = [Mailer.kind(mailbox_count_max=1)]
    async with Cluster(name="mail", lookup=SingleNodeIdentityLookup(), kinds=kinds) as cluster:
        timeouts = [60, 60, 60, 1, 60]
        calls = asyncio.gather(
            *(
                cluster.grain(Mailer, "all", timeout=s, idempotency_key=str(n) if has_keys else None).send(n)
                for n, s in enumerate(timeouts)
            )
        )
        await until(lambda: cluster.system.waiting_lines.count == 3)
        may_end.set()
        await calls
        with pytest.raises(QueueTimeoutError):  # so call 3 has timed out too
            await cluster.grain(Mailer, "all", timeout=1.2).send(99)
        may_go_on.set()

        await until(lambda: len(got) == len(timeouts))

    assert got == [0, 1, 2, 3, 4]


@pytest.mark.slow
async def test_admitted_call_has_full_nested_timeout():
    ends: list[str] = []
    may_go_on = asyncio.Event()

    class Press(Grain):
        async def print(self) -> str:
            await asyncio.sleep(1.2)  # longer than the caller of the mailer waits
            return "printed"

    class Mailer(Grain):
        @oneway
        async def send(self, number: int) -> None:
            await may_go_on.wait()
            if number == 2:
                try:
                    ends.append(await self.context.grain(Press, "all").print())
                except DbgrainsError as error:
                    ends.append(type(error).__name__)

    kinds = [Press, Mailer.kind(mailbox_count_max=1)]
    async with Cluster(name="mail", lookup=SingleNodeIdentityLookup(), kinds=kinds) as cluster:
        calls = asyncio.gather(*(cluster.grain(Mailer, "all", timeout=1).send(number) for number in range(3)))
        await until(lambda: cluster.system.waiting_lines.count == 1)
        may_go_on.set()
        await calls

        await until(lambda: ends)

    assert ends == ["printed"]


@pytest.mark.slow
@pytest.mark.parametrize("key", [None, "order-7"])
def test_cancelled_waiting_call_does_not_run(seed: int, key: str | None):
    async def scenario(sim: Simulation, client: Any, name: str) -> None:
        run, printer = client.process.run, client.cluster.grain(Printer, "news", timeout=60)
        for number in range(ROOM + 1):
            await run(printer.print(number))

        with pytest.raises(TimeoutError):
            await run(asyncio.wait_for(client.cluster.grain(Printer, "news", idempotency_key=key).print(99), 1))

        assert await run(printer.pages()) == list(range(ROOM + 1))

    run_with_remote_clerk(seed, "printer", scenario)


def test_many_waiters_are_polled_less_often(seed: int, monkeypatch: pytest.MonkeyPatch):
    looks: list[None] = []
    look = StoreAndForward._check_waiting
    monkeypatch.setattr("dbgrains.core.messaging.store_and_forward.CHECK_INTERVAL_PER_CALLER_S", 1e-3)
    monkeypatch.setattr(StoreAndForward, "_check_waiting", lambda self: (looks.append(None), look(self)))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("a")
        for number in range(50):
            await member.process.run(member.cluster.grain(Clerk, str(number)).have_printed(number))
        looks.clear()

        await sim.sleep(1)

        assert 10 <= len(looks) <= 30

    Simulation(Stage(kinds=lambda _: [Clerk, Printer], config=ClusterConfig(mailbox_count_max=ROOM)), seed=seed).run(
        scenario
    )
