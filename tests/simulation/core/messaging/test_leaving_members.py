"""Calls keep their order while the member of their receiver leaves."""

import asyncio

import pytest

from dbgrains import CallCycleError, ConsistentHashIdentityLookup, Grain, LeaseConfig, RemoteConfig, oneway, reentrant
from dbgrains.config import ClusterConfig
from dbgrains.testing.simulation.network import ALL_PROCESSES
from dbgrains.testing.simulation.simulation import OrderedRegistry, Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_members


def told_while_a_member_leaves(seed, *, asks):
    """The numbers that arrive. The first is in flight to the leaving member for a while."""
    got = []

    class Sink(Grain):
        async def on_started(self) -> None:
            await asyncio.sleep(0.4)  # no probe gets a reply during activation, so the sender continues

        @oneway
        async def tell(self, number: int) -> None:
            got.append(number)

        async def touch(self) -> None: ...

    class Slow(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(2)  # its member stays responsive

    class Teller(Grain):
        async def tell(self) -> None:
            for number in range(3):
                await self.context.grain(Sink, "s").tell(number)

    async def scenario(simulation):
        leaver, sender = await start_members(simulation, "ac")
        await simulation.sleep(2)
        sink = sender.cluster.grain(Sink, "s")
        await sender.process.run(sink.touch())
        await sender.process.run(sender.cluster.get("s", "slow"))
        await simulation.add_member("b")
        await simulation.sleep(1)
        assert simulation.owner("s", "sink") is leaver

        simulation.network.block("c", "a")
        sender.spawn(sender.cluster.grain(Teller, "t").tell())
        await simulation.sleep(0.02)
        if asks:
            sender.spawn(sink.touch())
        await simulation.sleep(0.02)
        leaving = asyncio.create_task(leaver.leave())
        await simulation.sleep(0.7)
        simulation.network.unblock("c", "a")
        await leaving
        await simulation.sleep(5)

    kinds = [[Sink, Slow], [Teller], [Sink, Slow]]  # of one member after the other
    stage = Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig())
    Simulation(stage, seed=seed).run(scenario)
    return got


@pytest.mark.slow
@pytest.mark.parametrize("asks", [False, True])
def test_in_flight_call_is_not_overtaken(seed, asks):
    assert told_while_a_member_leaves(seed, asks=asks) == [0, 1, 2]


@pytest.mark.slow
@pytest.mark.parametrize("next_call", [None, "is cancelled before", "is cancelled meanwhile", "times out meanwhile"])
def test_awaited_call_is_not_overtaken(seed, next_call):
    """A queue makes the calls of the outbox in this way: without waiting for the one before."""
    got = []

    class Sink(Grain):
        async def take(self, number: int) -> None:
            got.append(number)

        async def touch(self) -> None: ...

    class Slow(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(2)

    async def give_up(cluster):
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.01 if next_call == "is cancelled before" else 0.48):
                await cluster.grain(Sink, "s", timeout=0.45 if next_call == "times out meanwhile" else 5).touch()

    async def scenario(simulation):
        leaver, sender = await start_members(simulation, "ac")
        await simulation.sleep(2)
        sink = sender.cluster.grain(Sink, "s")
        await sender.process.run(sink.take(0))
        await sender.process.run(sender.cluster.get("s", "slow"))
        await simulation.add_member("b")
        await simulation.sleep(1)

        simulation.network.block("c", "a")
        sender.spawn(sink.take(1))
        if next_call is not None:
            sender.spawn(give_up(sender.cluster))
        await simulation.sleep(0.03)
        leaving = asyncio.create_task(leaver.leave())
        await simulation.sleep(0.5)
        sender.spawn(sink.take(2))
        await simulation.sleep(0.2)
        simulation.network.unblock("c", "a")
        await leaving
        await simulation.sleep(5)

    kinds = [[Sink, Slow], [], [Sink, Slow]]
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig()), seed=seed).run(
        scenario
    )

    assert got == [0, 1, 2]


@pytest.mark.gate
@pytest.mark.parametrize("way", thorough_after_first(["to the member", "from the member", "both"]))
@pytest.mark.parametrize("stop_s", thorough_after_first([0, 0.3, 2]))
@pytest.mark.parametrize("is_goodbye_first", thorough_after_first([False, True]))
def test_order_survives_stalled_connections(seed, way, stop_s, is_goodbye_first):
    got = []

    class Sink(Grain):
        @oneway
        async def tell(self, number: int) -> None:
            got.append(number)

    class Slow(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(stop_s)

    class Teller(Grain):
        async def tell(self) -> None:
            for number in range(200):
                await self.context.grain(Sink, "s").tell(number)
                await asyncio.sleep(0.02)

    async def scenario(simulation):
        leaver, sender = await start_members(simulation, "ac")
        await simulation.sleep(2)
        await sender.process.run(sender.cluster.get("s", "sink"))
        await sender.process.run(sender.cluster.get("s", "slow"))
        await simulation.add_member("b")
        await simulation.sleep(1)
        telling = sender.spawn(sender.cluster.grain(Teller, "t", timeout=60).tell())
        await simulation.sleep(0.5)

        if is_goodbye_first:  # the list is late, and the member can't send its gossip
            simulation.registry.news_s = 0.6
            for other in "bc":
                simulation.network.reject("a", other)
        if way != "from the member":
            simulation.network.block(ALL_PROCESSES, "a")
        if way != "to the member":
            simulation.network.block("a", ALL_PROCESSES)
        await simulation.sleep(0.1)
        leaving = asyncio.create_task(leaver.leave())
        await simulation.sleep(0.8)  # the streams break after a second
        simulation.network.heal_everything()
        await leaving
        await simulation.until(telling.done, 60)
        await simulation.sleep(5)

    kinds = [[Sink, Slow], [Teller], [Sink, Slow]]
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig()), seed=seed).run(
        scenario
    )

    assert got == list(range(200))


def test_long_call_to_unlisted_member_delays_briefly(seed):
    class Room(Grain):
        @reentrant
        async def wait(self) -> None:
            await asyncio.sleep(40)

        async def touch(self) -> None: ...

    async def scenario(simulation):
        simulation.network.keepalive_s = 3.0
        host, sender = await start_members(simulation, "ac")
        await simulation.sleep(2)
        await sender.process.run(sender.cluster.grain(Room, "r").touch())
        waiting = sender.spawn(sender.cluster.grain(Room, "r", timeout=60).wait())
        await simulation.sleep(1)
        host.pause(2)
        await simulation.sleep(1.5)

        await sender.process.run(sender.cluster.grain(Room, "r", timeout=5).touch())

        assert not waiting.done()
        waiting.cancel()

    kinds = [[Room], []]
    stage = Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(lease=LeaseConfig()), links=RemoteConfig())
    Simulation(stage, seed=seed).run(scenario)


@pytest.mark.gate
def test_forwarded_request_blocks_no_calls(seed):
    class Worker(Grain):
        async def on_receive(self, _: object) -> None:
            await asyncio.sleep(25)

    class Desk(Grain):
        async def touch(self) -> None: ...

        async def on_receive(self, _: object) -> None:
            self.context.forward(await self.context.cluster.get("w", "worker"))
            self.context.deactivate()

    class Slow(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(6)

    async def scenario(simulation):
        leaver, sender = await start_members(simulation, "ac")
        await simulation.sleep(2)
        desk = sender.cluster.grain(Desk, "d", timeout=2)
        await sender.process.run(desk.touch())
        await sender.process.run(sender.cluster.get("s", "slow"))
        await simulation.add_member("b")
        job = sender.spawn(sender.cluster.request("d", "desk", "job", timeout=60))
        await simulation.sleep(1)
        leaving = asyncio.create_task(leaver.leave())
        await simulation.sleep(1)

        await sender.process.run(desk.touch())

        assert simulation.owner("d", "desk").name == "b"
        job.cancel()
        await leaving

    kinds = [[Desk, Slow], [Worker], [Desk, Slow]]
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig()), seed=seed).run(
        scenario
    )


@pytest.mark.slow
def test_hash_lookup_move_does_not_delay_stop(seed, caplog):
    got, identities = [], [str(number) for number in range(20)]

    class Sink(Grain):
        async def on_stopping(self) -> None:
            await asyncio.sleep(0.5)

        @oneway
        async def tell(self, number: int) -> None:
            got.append((self.context.identity, number))

    class Teller(Grain):
        async def tell(self, first: int) -> None:
            for number in range(first, first + 3):
                await asyncio.sleep(0.03)
                await self.context.grain(Sink, self.context.identity).tell(number)

    async def keep_telling(teller):
        for first in range(0, 30, 3):
            await teller.tell(first)
            await asyncio.sleep(0.05)

    async def scenario(simulation):
        leaver, _ = await start_members(simulation, "ab")
        client = await simulation.add_client("client")
        await simulation.sleep(1)
        simulation.network.lag_s = 0.002
        tasks = []
        for identity in identities:
            tasks.append(client.spawn(keep_telling(client.cluster.grain(Teller, identity))))
            await simulation.sleep(0.007)
        await simulation.sleep(0.36)
        await leaver.leave()
        await simulation.until(lambda: all(task.done() for task in tasks), 100)
        await simulation.sleep(2)

    stage = Stage(
        kinds=lambda _: [Sink, Teller],
        config=ClusterConfig(),
        links=RemoteConfig(),
        registry=OrderedRegistry,
        lookup=lambda *_: ConsistentHashIdentityLookup(),
    )
    Simulation(stage, seed=seed).run(scenario)

    assert sorted(got) == sorted((identity, number) for identity in identities for number in range(30))
    assert "activation dropped" not in caplog.text


@pytest.mark.parametrize("pause_s", [0.2, 5], ids=["the member is leaving", "it has just left"])
def test_start_cycle_is_detected_among_buffered_calls(seed, pause_s):
    kept, cycles = [], []

    class Archive(Grain):
        async def on_started(self) -> None:
            try:
                if kept:
                    await asyncio.sleep(0.6)
                    await self.context.grain(Scanner, "one").scan([])
            except CallCycleError as error:
                cycles.append(error)

        async def on_stopping(self) -> None:
            await asyncio.sleep(1)

        @oneway
        async def keep(self, number: int) -> None:
            kept.append(number)

        async def count(self) -> int:
            return len(kept)

    class Scanner(Grain):
        async def scan(self, numbers: list[int]) -> None:
            archive = self.context.grain(Archive, "all")
            for number in numbers:
                await archive.keep(number)
            await asyncio.gather(archive.count(), archive.keep(-1))

    async def scenario(simulation):
        *_, sender = await start_members(simulation, "abc")
        await simulation.sleep(2)
        scanner = sender.cluster.grain(Scanner, "one", timeout=60)
        await sender.process.run(scanner.scan([0]))
        leaving = asyncio.create_task(simulation.owner("all", "archive").leave())
        await simulation.sleep(pause_s)
        await sender.process.run(scanner.scan([1, 2, 3]))
        await leaving
        await simulation.sleep(1)

    kinds = [[Archive], [Archive], [Scanner]]
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig()), seed=seed).run(
        scenario
    )

    assert (kept, len(cycles)) == ([0, -1, 1, 2, 3, -1], 1)
