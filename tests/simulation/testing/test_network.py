"""The simulated network: the transport suite, and fault injection."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest

from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.testing.simulation.network import SimulatedNetwork
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from tests.conformance.support.transport_suite import TransportConformance, Wire

SUITE = sorted(name for name in dir(TransportConformance) if name.startswith("test_"))


@pytest.mark.slow
@pytest.mark.parametrize("name", SUITE)
def test_transport_suite_passes(name: str):
    timeline = Timeline()
    process = timeline.process("both ends")
    network = SimulatedNetwork(timeline, "suite")

    async def scenario() -> None:
        wire = Wire(lambda: network.transport(process))
        try:
            await getattr(TransportConformance(), name)(wire)
        finally:
            await wire.close()

    try:
        timeline.run(process, scenario())
    finally:
        timeline.close()


class Pair:
    """A stream from `near` to `far`, two processes."""

    def __init__(self) -> None:
        self.timeline = Timeline()
        self.director = self.timeline.process("director")
        self.near = self.timeline.process("near")
        self.far = self.timeline.process("far")
        self.network = SimulatedNetwork(self.timeline, "pair")
        self.here = self.network.transport(self.near)
        self.there = self.network.transport(self.far)
        self.connection: AwaitableConnection | None = None
        self.received: list[bytes | str | None] = []

    async def open(self) -> None:
        listener = await self.far.run(self.there.serve("10.0.0.1", 0, self._accept))
        self.connection = AwaitableConnection(await self.near.run(self.here.connect(f"10.0.0.1:{listener.port}")))

    async def send(self, frame: bytes) -> None:
        assert self.connection is not None
        await self.near.run(self.connection.send(frame))

    async def _accept(self, connection: Connection) -> None:
        stream = AwaitableConnection(connection)
        try:
            while (frame := await stream.receive()) is not None:
                self.received.append(frame)
        except ConnectionLostError as error:
            self.received.append(str(error))
        else:
            self.received.append(None)


def run_on_pair(scenario: Callable[[Pair], Coroutine[Any, Any, None]]) -> Pair:
    pair = Pair()

    async def whole() -> None:
        await pair.open()
        await scenario(pair)

    try:
        pair.timeline.run(pair.director, whole())
    finally:
        pair.timeline.close()
    return pair


def test_in_flight_frames_arrive_after_heal():
    async def scenario(pair: Pair) -> None:
        pair.network.cut("near", "far")
        await pair.send(b"one")
        await asyncio.sleep(0.5)
        assert pair.received == []
        pair.network.heal("near", "far")
        await asyncio.sleep(0.1)

    assert run_on_pair(scenario).received == [b"one"]


def test_keepalive_detects_long_partition():
    async def scenario(pair: Pair) -> None:
        pair.network.cut("near", "far")
        await asyncio.sleep(1.1)
        pair.network.heal("near", "far")
        with pytest.raises(ConnectionLostError, match="keepalive"):
            await pair.send(b"one")

    assert run_on_pair(scenario).received == ["keepalive had no answer"]


def test_one_direction_can_be_blocked():
    async def scenario(pair: Pair) -> None:
        pair.network.block("far", "near")
        await pair.send(b"one")
        await asyncio.sleep(0.1)
        assert pair.received == [b"one"]
        await asyncio.sleep(1.1)
        assert pair.received[1:] == ["keepalive had no answer"]

    run_on_pair(scenario)


def test_crash_resets_and_refuses_connections():
    async def scenario(pair: Pair) -> None:
        pair.far.crash()
        await asyncio.sleep(0.01)
        with pytest.raises(ConnectionLostError, match="far reset the stream"):
            await pair.send(b"one")
        with pytest.raises(UnreachableError, match="refused"):
            await pair.near.run(pair.here.connect("10.0.0.1:10000"))

    run_on_pair(scenario)


def test_keepalive_detects_power_loss():
    async def scenario(pair: Pair) -> None:
        pair.network.powerless.add("far")
        pair.far.crash()
        await asyncio.sleep(0.5)
        await pair.send(b"one")
        await asyncio.sleep(0.6)
        with pytest.raises(ConnectionLostError, match="keepalive"):
            await pair.send(b"two")

    run_on_pair(scenario)


def test_paused_process_receives_on_resume():
    async def scenario(pair: Pair) -> None:
        pair.far.pause(0.5)
        await pair.send(b"one")
        await asyncio.sleep(0.4)
        assert pair.received == []
        await asyncio.sleep(0.2)

    assert run_on_pair(scenario).received == [b"one"]


def test_partition_prevents_responses():
    async def scenario(pair: Pair) -> None:
        pair.network.cut("far")
        began = pair.timeline.now
        with pytest.raises(UnreachableError, match="no answer"):
            await pair.near.run(pair.here.connect("10.0.0.1:10000"))
        assert pair.timeline.now - began >= pair.network.connect_timeout_s

    run_on_pair(scenario)


def test_lost_frames_are_resent_in_order():
    async def scenario(pair: Pair) -> None:
        pair.network.loss = 0.3
        for number in range(50):
            await pair.send(bytes([number]))
        await asyncio.sleep(2)

    assert run_on_pair(scenario).received == [bytes([number]) for number in range(50)]


def test_restarted_process_regains_port():
    timeline = Timeline()
    network = SimulatedNetwork(timeline, "ports")

    async def nothing(connection: Connection) -> None: ...

    async def port(process: SimulatedProcess) -> int:
        return (await network.transport(process).serve("10.0.0.1", 0, nothing)).port

    async def scenario() -> None:
        first = timeline.process("one")
        before = await first.run(port(first))
        other = timeline.process("two")
        assert await other.run(port(other)) != before
        first.crash()
        again = timeline.process("one")
        assert await again.run(port(again)) == before

    try:
        timeline.run(timeline.process("director"), scenario())
    finally:
        timeline.close()
