"""Tests that a transport must pass. Inherit, and provide the fixture `create_transport`.

    class TestOurTransport(TransportConformance):
        @pytest.fixture
        def create_transport(self):
            return lambda: OurTransport(...)   # each call another process's transport, all in one network

The suite closes what it creates.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack

import pytest
import pytest_asyncio

from dbgrains.errors import ConfigError, ConnectionLostError, UnreachableError
from dbgrains.remote.transport import Connection, Listener, Transport
from dbgrains.remote.transport.addresses import join
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection

TIMEOUT_S = 10.0


class Wire:
    """Two transports, one of them serving, and the connections between them."""

    def __init__(self, create_transport: Callable[[], Transport]) -> None:
        self.here = create_transport()
        self.there = create_transport()
        self.accepted: asyncio.Queue[AwaitableConnection] = asyncio.Queue()
        self.port = 0
        self._ends: list[asyncio.Event] = []
        self._listener: Listener | None = None
        self._opened: list[AwaitableConnection] = []

    async def serve(self, accept: Callable[[Connection], Awaitable[None]] | None = None) -> str:
        """Serve on a free port; returns the address."""
        self._listener = await self.there.serve("127.0.0.1", self.port, accept or self._hold)
        self.port = self._listener.port
        return join("127.0.0.1", self.port)

    async def pair(self) -> tuple[AwaitableConnection, AwaitableConnection]:
        """The connecting and the accepting end of a new stream."""
        address = await self.serve() if self._listener is None else join("127.0.0.1", self.port)
        near = AwaitableConnection(await self.here.connect(address))
        self._opened.append(near)
        # Some transports notify the peer only when data is sent.
        await near.send(b"open")
        async with asyncio.timeout(TIMEOUT_S):
            far = await self.accepted.get()
            assert await far.receive() == b"open"
        return near, far

    async def stop_serving(self) -> None:
        for end in self._ends:
            end.set()
        listener, self._listener = self._listener, None
        if listener is not None:
            await listener.stop()

    async def close(self) -> None:
        for end in self._ends:
            end.set()
        for connection in self._opened:
            await connection.close()
        await self.stop_serving()
        await self.here.close()
        await self.there.close()

    async def _hold(self, connection: Connection) -> None:
        end = asyncio.Event()
        self._ends.append(end)
        await self.accepted.put(AwaitableConnection(connection))
        await end.wait()


class Recorder:
    """A receiver that keeps frames, and pauses its connection after some of them."""

    def __init__(self, connection: Connection, pause_after: int) -> None:
        self.frames: list[bytes] = []
        self.paused = asyncio.Event()
        self.ended = asyncio.Event()
        self._connection = connection
        self._pause_after = pause_after

    def frame_received(self, frame: bytes) -> None:
        self.frames.append(frame)
        if len(self.frames) == self._pause_after:
            self._connection.pause()
            self.paused.set()

    def on_capacity(self) -> None:
        """Writes nothing."""

    def stream_ended(self, error: str | None) -> None:
        self.ended.set()


@pytest.mark.asyncio  # a project may not have chosen a mode
class TransportConformance:
    """The rules for every transport."""

    @pytest_asyncio.fixture
    async def wire(self, create_transport: Callable[[], Transport]) -> AsyncIterator[Wire]:
        """Two transports of one network."""
        async with AsyncExitStack() as stack:
            wire = Wire(create_transport)
            stack.push_async_callback(wire.close)
            async with asyncio.timeout(30.0):
                yield wire

    async def test_frames_arrive_intact_and_in_order(self, wire: Wire) -> None:
        near, far = await wire.pair()
        frames = [bytes([number % 256]) * (number * 37 % 5000) for number in range(200)]

        async def send_all(connection: AwaitableConnection) -> None:
            for frame in frames:
                await connection.send(frame)

        async def receive_all(connection: AwaitableConnection) -> list[bytes | None]:
            return [await connection.receive() for _ in frames]

        _, _, at_far, at_near = await asyncio.gather(send_all(near), send_all(far), receive_all(far), receive_all(near))

        assert at_far == frames
        assert at_near == frames

    async def test_empty_frame_arrives(self, wire: Wire) -> None:
        near, far = await wire.pair()

        await near.send(b"")
        await near.send(b"next")

        assert await far.receive() == b""
        assert await far.receive() == b"next"

    async def test_frames_are_pipelined(self, wire: Wire) -> None:
        """A sender does not wait until the peer has read its previous frame."""
        near, far = await wire.pair()

        for sender, receiver in ((near, far), (far, near)):
            await sender.send(b"first")
            await sender.send(b"second")

            assert [await receiver.receive(), await receiver.receive()] == [b"first", b"second"]

    async def test_large_frame_arrives(self, wire: Wire) -> None:
        near, far = await wire.pair()
        large = b"\xff" * (5 * 1024 * 1024)

        sending = asyncio.create_task(near.send(large))

        assert await far.receive() == large
        await sending

    @pytest.mark.gate
    async def test_stalled_receiver_applies_backpressure(self, wire: Wire) -> None:
        near, far = await wire.pair()
        sent = 0

        async def flood() -> None:
            nonlocal sent
            while sent < 300:
                await near.send(b"x" * 256 * 1024)
                sent += 1

        flooding = asyncio.create_task(flood())
        done, _ = await asyncio.wait({flooding}, timeout=0.5)
        waited_at = sent
        received = [await far.receive() for _ in range(300)]
        await flooding

        assert not done
        assert waited_at < 150
        assert len(received) == 300

    async def test_close_flushes_sent_frames(self, wire: Wire) -> None:
        near, far = await wire.pair()

        await near.send(b"one")
        await near.send(b"two")
        closing = asyncio.create_task(near.close("enough"))

        assert await far.receive() == b"one"
        assert await far.receive() == b"two"
        assert await _end(far)
        await wire.stop_serving()
        await closing

    async def test_acceptor_closes_by_returning(self, wire: Wire) -> None:
        async def accept(connection: Connection) -> None:
            stream = AwaitableConnection(connection)
            await stream.receive()
            await stream.send(b"answer")

        near = AwaitableConnection(await wire.here.connect(await wire.serve(accept)))
        await near.send(b"question")

        assert await near.receive() == b"answer"
        assert await near.receive() is None
        await near.close()

    async def test_close_ends_local_receive(self, wire: Wire) -> None:
        near, far = await wire.pair()
        near_receiving = asyncio.create_task(near.receive())
        far_receiving = asyncio.create_task(far.receive())
        await asyncio.sleep(0)

        await far.close()
        assert await far_receiving is None
        await wire.stop_serving()
        await near.close()
        assert await _end_of(near_receiving)

    @pytest.mark.gate
    async def test_send_after_close_raises(self, wire: Wire) -> None:
        near, _ = await wire.pair()

        await near.close()
        await near.close()

        with pytest.raises(ConnectionLostError):
            await near.send(b"late")

    async def test_receiver_detects_stopped_peer(self, wire: Wire) -> None:
        near, _ = await wire.pair()
        receiving = asyncio.create_task(near.receive())

        await wire.stop_serving()

        assert await _end_of(receiving)

    async def test_acceptor_detects_aborted_peer(self, wire: Wire) -> None:
        _, far = await wire.pair()
        receiving = asyncio.create_task(far.receive())
        await asyncio.sleep(0)

        await wire.here.close()

        assert await _end_of(receiving)

    async def test_closed_connection_can_be_queried(self, wire: Wire) -> None:
        near, far = await wire.pair()
        peers = near.peer, far.peer
        await wire.here.close()
        assert await _end(far)
        await wire.stop_serving()

        assert (near.peer, far.peer) == peers
        for connection in (near, far):
            assert isinstance(connection.peer_names, tuple)
            assert await _end(connection)
            with pytest.raises(ConnectionLostError):
                await connection.send(b"late")
            await connection.close()

    async def test_paused_connection_buffers_frames(self, wire: Wire) -> None:
        near, far = await wire.pair()
        first, second = Recorder(far.connection, pause_after=1), Recorder(far.connection, pause_after=99)

        far.connection.set_receiver(first)
        far.connection.resume()
        for frame in (b"one", b"two", b"three"):
            await near.send(frame)
        async with asyncio.timeout(TIMEOUT_S):
            await first.paused.wait()
            far.connection.set_receiver(second)
            far.connection.resume()
            closing = asyncio.create_task(near.close())
            await second.ended.wait()

        assert first.frames == [b"one"] and not first.ended.is_set()
        assert second.frames == [b"two", b"three"]
        await wire.stop_serving()
        await closing

    async def test_receive_can_be_cancelled(self, wire: Wire) -> None:
        near, far = await wire.pair()
        for connection in (far, near):
            receiving = asyncio.create_task(connection.receive())
            await asyncio.sleep(0.01)

            receiving.cancel()

            with pytest.raises(asyncio.CancelledError):
                await receiving

    async def test_unused_address_is_unreachable(self, wire: Wire) -> None:
        address = await wire.serve()
        await wire.stop_serving()

        with pytest.raises(UnreachableError, match=address):
            await wire.here.connect(address)

    async def test_port_in_use_is_config_error(self, wire: Wire) -> None:
        address = await wire.serve()

        async def accept(connection: Connection) -> None:
            """Accept no connection."""

        with pytest.raises(ConfigError, match=rf"cannot bind {address}: address already in use"):
            await wire.here.serve("127.0.0.1", wire.port, accept)

    async def test_address_can_be_reused(self, wire: Wire) -> None:
        near, far = await wire.pair()
        await wire.stop_serving()
        await near.close()

        near, far = await wire.pair()
        await near.send(b"again")

        assert await far.receive() == b"again"

    async def test_connections_are_independent(self, wire: Wire) -> None:
        pairs = [await wire.pair() for _ in range(5)]

        for number, (near, _) in enumerate(pairs):
            await near.send(b"%d" % number)
        received = [await far.receive() for _, far in pairs]

        assert received == [b"0", b"1", b"2", b"3", b"4"]

    async def test_connection_identifies_peer(self, wire: Wire) -> None:
        near, far = await wire.pair()

        assert str(wire.port) in near.peer
        assert far.peer
        assert isinstance(far.peer_names, tuple)


async def _end(connection: AwaitableConnection) -> bool:
    """True if the connection reports that it is closed, gracefully or not."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await connection.receive() is None
    except ConnectionLostError:
        return True


async def _end_of(receiving: asyncio.Task[bytes | None]) -> bool:
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return await receiving is None
    except ConnectionLostError:
        return True
