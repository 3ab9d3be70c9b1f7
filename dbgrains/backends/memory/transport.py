"""MemoryTransport: a network in memory for tests, with several systems in one process.

A frame takes one event-loop iteration, and no port is bound. A test can partition two transports (`cut`), delay frames
(`hold`) and break streams (`break_streams`). The transport passes the same conformance suite as the real one. Start
with `MemoryNetwork`.

`MemoryStream`, its ends and `MemoryListener` also serve the simulated network of `dbgrains.testing`, which has its own
rules for delays and faults.
"""

import asyncio
from collections import deque
from collections.abc import MutableMapping
from typing import Any, Final

from dbgrains.concurrency.tasks import new_task
from dbgrains.errors import ConfigError, ConnectionLostError, UnreachableError
from dbgrains.remote.transport import Accept, Arrivals, Connection, Listener
from dbgrains.remote.transport.addresses import join

FRAMES_MAX: Final = 16
"""In-flight frames per direction before backpressure applies."""


class MemoryNetwork:
    """The network that connects the transports of one test. Two networks are separate."""

    def __init__(self) -> None:
        self._listeners: dict[str, MemoryListener[MemoryTransport]] = {}
        self._streams: Streams = {}
        self._cut: set[frozenset[str]] = set()
        self._held: set[frozenset[str]] = set()
        self._next_port = 10_000

    def transport(self, name: str | None = None) -> MemoryTransport:
        """Create a transport. Fault methods such as `cut` identify it by `name` or by a listening address."""
        return MemoryTransport(self, name)

    def cut(self, one: str, other: str) -> None:
        """Break the streams between two transports, and refuse new ones until `heal`.

        With the same name twice, that transport is cut off from all others.
        """
        self._cut.add(frozenset((one, other)))
        for stream in self._between(one, other):
            stream.break_off(f"the network between {one} and {'all others' if other == one else other} was cut")

    def hold(self, one: str, other: str) -> None:
        """Delay all frames between two transports until `heal`. None is lost."""
        self._held.add(frozenset((one, other)))
        for stream in self._between(one, other):
            stream.is_held = True

    def heal(self, one: str, other: str) -> None:
        """Undo `cut` and `hold`. Delayed frames arrive now."""
        self._cut.discard(frozenset((one, other)))
        self._held.discard(frozenset((one, other)))
        for stream in self._between(one, other):
            stream.is_held = self._is_affected(self._held, stream.names)
            for end in stream.ends:
                end.read()

    def break_streams(self, name: str) -> None:
        """Break all streams of one transport. New ones can be opened immediately."""
        for stream in self._between(name, name):
            stream.break_off(f"a stream of {name} was broken")

    def _between(self, one: str, other: str) -> list[MemoryStream]:
        return [stream for stream in self._streams if one in stream.names and other in stream.names]

    def _is_affected(self, faults: set[frozenset[str]], names: frozenset[str]) -> bool:
        return any(fault <= names for fault in faults)


class MemoryTransport:
    """The transport of one process in a `MemoryNetwork`."""

    def __init__(self, network: MemoryNetwork, name: str | None = None) -> None:
        self.names = {name} if name else set[str]()
        """The given name, and the addresses that were bound."""
        self._network = network
        self._streams: Streams = {}

    async def serve(self, host: str, port: int, accept: Accept) -> Listener:
        network = self._network
        if port == 0:
            while join(host, network._next_port) in network._listeners:
                network._next_port += 1
            port = network._next_port
            network._next_port += 1
        listener = MemoryListener(network._listeners, self, host, port, accept)
        self.names.add(join(host, port))
        return listener

    async def connect(self, address: str) -> Connection:
        network = self._network
        await asyncio.sleep(0)
        listener = network._listeners.get(address)
        if listener is None:
            raise UnreachableError(f"{address} cannot be reached: connection refused", refused=True)
        names = frozenset(self.names | listener.owner.names)
        if network._is_affected(network._cut, names):
            raise UnreachableError(f"{address} cannot be reached: the network is cut")
        stream = MemoryStream(names, network._streams, self._streams, listener.owner._streams)
        stream.is_held = network._is_affected(network._held, names)
        loop = asyncio.get_running_loop()
        near, far = MemoryEnd(stream, address, loop), MemoryEnd(stream, min(self.names, default="client"), loop)
        stream.ends = near, far
        listener.accepted(far)
        return near

    async def close(self) -> None:
        for stream in list(self._streams):
            stream.break_off("the transport was closed")


class MemoryStream:
    """A stream, registered in each of `owners` until it closes."""

    ends: tuple[Any, Any]
    """The connecting and the accepting `MemoryEnd`."""

    def __init__(self, names: frozenset[str], *owners: dict[Any, None]) -> None:
        self.names = names
        self.is_held = False
        """True while its frames are delayed."""
        self.broken: str | None = None
        """The reason why it broke."""
        self._owners = owners
        for streams in owners:
            streams[self] = None

    def break_off(self, reason: str) -> None:
        """Break the stream at both ends."""
        if self.broken is None:
            self.broken = reason
            self.leave()
            for end in self.ends:
                end.loop.call_soon(end.lose, reason)

    def leave(self) -> None:
        """Unregister the stream from its owners."""
        for streams in self._owners:
            streams.pop(self, None)


type Streams = dict[MemoryStream, None]


class MemoryEnd(Arrivals):
    """An end of a stream, in the event loop of its process."""

    peer_names: tuple[str, ...] = ()

    def __init__(self, stream: MemoryStream, peer: str, loop: asyncio.AbstractEventLoop) -> None:
        super().__init__()
        self.peer = peer
        self.loop = loop
        self.unread: deque[bytes | None] = deque()
        """Frames that have arrived here, and which the process hasn't read."""
        self._stream = stream
        self._is_closed = False
        self._is_full = False

    def write(self, frame: bytes) -> bool:
        if self._stream.broken is not None or self._is_closed:
            raise ConnectionLostError(self._stream.broken or f"the stream to {self.peer} was closed")
        other = self._other
        other.deliver(frame)
        self._is_full = other.load >= FRAMES_MAX
        return not self._is_full

    async def close(self, reason: str = "") -> None:
        self.dismiss()
        if not self._is_closed:
            self._is_closed = True
            if self._stream.broken is None:
                self._other.deliver(None)

    def deliver(self, frame: bytes | None) -> None:
        """Receive a frame from the other end. None means that the other end closed the stream."""
        self.unread.append(frame)
        self.loop.call_soon(self.read)

    def break_off(self, reason: str) -> None:
        """Break the stream at both ends."""
        self._stream.break_off(reason)

    def lose(self, reason: str) -> None:
        """Handle a broken stream, discarding unread frames."""
        self.unread.clear()
        self.end(reason)
        self.receiver.on_capacity()

    def read(self) -> None:
        """Process the frames that have arrived, unless the stream is held."""
        while self.unread and not self._stream.is_held:
            frame = self.unread.popleft()
            if frame is None:
                self._is_closed = True
                self._stream.leave()
                self.end(None)
            else:
                self.arrived(frame)

    @property
    def load(self) -> int:
        """The number of frames that the receiver of this end has not got yet."""
        return len(self.unread) + self.kept_count

    def taken(self, frame: bytes) -> None:
        other = self._other
        if other._is_full and self.load < FRAMES_MAX:
            other._is_full = False
            other.loop.call_soon(other.free_capacity)

    def free_capacity(self) -> None:
        """Lift backpressure on this end."""
        self.receiver.on_capacity()

    @property
    def _other(self) -> MemoryEnd:
        near, far = self._stream.ends
        other: MemoryEnd = far if self is near else near
        return other


class MemoryListener[OwnerT]:
    """A bound address of `owner`, in `listeners` until it is stopped. Runs the handlers of accepted connections."""

    def __init__(self, listeners: Listeners[OwnerT], owner: OwnerT, host: str, port: int, accept: Accept) -> None:
        """Raises ConfigError if the address is taken."""
        self.owner = owner
        self.port = port
        self._listeners = listeners
        self._address = join(host, port)
        self._accept = accept
        self._running: dict[asyncio.Task[None], MemoryEnd] = {}
        if self._address in listeners:
            raise ConfigError(f"cannot bind {self._address}: address already in use")
        listeners[self._address] = self

    def accepted(self, connection: MemoryEnd) -> None:
        """Run the handler of a new connection in the event loop of the accepting process."""
        task = new_task(self._run(connection), name=f"dbgrains-memory-{self._address}", loop=connection.loop)
        self._running[task] = connection
        task.add_done_callback(self._running.pop)

    async def _run(self, connection: MemoryEnd) -> None:
        try:
            await self._accept(connection)
        finally:
            await connection.close()

    async def stop(self, grace_s: float = 0.0) -> None:
        if self._listeners.get(self._address) is self:
            del self._listeners[self._address]
        if self._running and grace_s > 0:
            await asyncio.wait(self._running, timeout=grace_s)
        for connection in list(self._running.values()):
            connection.break_off("the listener was stopped")
        if self._running:
            await asyncio.wait(list(self._running))


type Listeners[OwnerT] = MutableMapping[str, MemoryListener[OwnerT]]
"""The listeners of one network, by address."""
