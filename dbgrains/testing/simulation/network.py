"""A simulated network of TCP-like streams between processes, with latency and faults.

Frames arrive complete, in order and once, or else the stream breaks. A lost frame is retransmitted and arrives late.
Frames in flight on a blocked link arrive when it is unblocked, unless the keepalive has timed out first. A crash resets
the streams of a process, whereas a power loss is only detected by the keepalive. A firewall refuses connections just as
a dead process does.
"""

import asyncio
import random
from collections import deque
from functools import partial
from typing import Final

from dbgrains.backends.memory.transport import MemoryEnd, MemoryListener, MemoryStream
from dbgrains.errors import UnreachableError
from dbgrains.remote.transport import Accept, Connection, Listener
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline

ALL_PROCESSES: Final = "*"

_RETRANSMISSION_S: Final = 0.2


class SimulatedNetwork:
    """The network between the processes of one simulation."""

    def __init__(
        self,
        timeline: Timeline,
        seed: str,
        *,
        latency_s: tuple[float, float] = (0.0002, 0.002),
        keepalive_s: float = 1.0,
        connect_timeout_s: float = 1.0,
    ) -> None:
        self.timeline = timeline
        self.latency_s = latency_s
        self.keepalive_s = keepalive_s
        """Time after which an unresponsive stream breaks at both ends."""
        self.connect_timeout_s = connect_timeout_s
        self.loss = 0.0
        """Probability that a frame is lost once, and delayed by its retransmission."""
        self.lag_s = 0.0
        """Maximum additional latency."""
        self.random = random.Random(f"{seed}/network")
        self.powerless: set[str] = set()
        """Processes whose crash does not reset their streams, as in a power loss."""
        self._blocked: dict[tuple[str, str], None] = {}
        self._rejected: dict[tuple[str, str], None] = {}
        self._listeners: dict[str, MemoryListener[SimulatedProcess]] = {}
        self._streams: dict[_Stream, None] = {}
        self._ports: dict[str, int] = {}

    def transport(self, process: SimulatedProcess) -> SimulatedTransport:
        """Create the transport for a process."""
        process.on_pause.append(self._silenced)
        process.on_crash.append(self._crashed)
        return SimulatedTransport(self, process)

    # --- faults

    def block(self, sender: str, receiver: str) -> None:
        """Block traffic in one direction. Either name may be `ALL_PROCESSES`."""
        self._blocked[sender, receiver] = None
        self._start_keepalive_timers()

    def unblock(self, sender: str, receiver: str) -> None:
        """Undo `block`. Pending frames are delivered on streams that have not broken."""
        self._blocked.pop((sender, receiver), None)
        for stream in list(self._streams):
            stream.flow()

    def cut(self, one: str, other: str = ALL_PROCESSES) -> None:
        """Block both directions."""
        self.block(one, other)
        self.block(other, one)

    def heal(self, one: str, other: str = ALL_PROCESSES) -> None:
        """Undo `cut`."""
        self.unblock(one, other)
        self.unblock(other, one)

    def reject(self, client: str, server: str) -> None:
        """Refuse connections from `client` to `server` and reset the existing ones, like a one-way firewall."""
        self._rejected[client, server] = None
        for stream in [stream for stream in self._streams if stream.way == (client, server)]:
            stream.break_off(f"a firewall reset the stream to {server}")

    def accept(self, client: str, server: str) -> None:
        """Undo `reject`."""
        self._rejected.pop((client, server), None)

    def heal_everything(self) -> None:
        """Clear all blocks, firewalls, loss and lag."""
        self.loss = self.lag_s = 0.0
        self._blocked.clear()
        self._rejected.clear()
        for stream in list(self._streams):
            stream.flow()

    def break_streams(self, name: str) -> None:
        """Reset all streams of a process. It can reconnect immediately."""
        for stream in [stream for stream in self._streams if name in stream.names]:
            stream.break_off(f"a stream of {name} was reset")

    def is_blocked(self, sender: str, receiver: str) -> bool:
        blocked = self._blocked
        return bool(blocked) and (
            (sender, receiver) in blocked or (sender, ALL_PROCESSES) in blocked or (ALL_PROCESSES, receiver) in blocked
        )

    # --- for streams

    def travel_s(self) -> float:
        """Return a random latency for one frame."""
        seconds = self.random.uniform(*self.latency_s)
        if self.lag_s:
            seconds += self.random.random() * self.lag_s
        if self.loss and self.random.random() < self.loss:
            seconds += _RETRANSMISSION_S
        return seconds

    def _is_silent(self, stream: _Stream) -> bool:
        """True if a keepalive probe on the stream would get no response."""
        one, other = stream.way
        return (
            self.is_blocked(one, other)
            or self.is_blocked(other, one)
            or any(not end.process.is_running for end in stream.ends)
        )

    def _start_keepalive_timers(self) -> None:
        """Start the keepalive timeout for streams that have just become unresponsive."""
        for stream in self._streams:
            if stream.silent_since is None and self._is_silent(stream):
                stream.silent_since = self.timeline.now
                self.timeline.after(self.keepalive_s, stream.probe)

    def _silenced(self, _: SimulatedProcess) -> None:
        self._start_keepalive_timers()

    def _crashed(self, process: SimulatedProcess) -> None:
        for address in [a for a, listener in self._listeners.items() if listener.owner is process]:
            del self._listeners[address]
        for stream in [stream for stream in self._streams if any(end.process is process for end in stream.ends)]:
            if process.name not in self.powerless:
                self.timeline.after(self.travel_s(), partial(stream.break_off, f"{process.name} reset the stream"))
        self._start_keepalive_timers()


class SimulatedTransport:
    """The `Transport` of one process on a `SimulatedNetwork`."""

    def __init__(self, network: SimulatedNetwork, process: SimulatedProcess) -> None:
        self._network = network
        self._process = process
        self._streams: dict[_Stream, None] = {}

    async def serve(self, host: str, port: int, accept: Accept) -> Listener:
        network = self._network
        if port == 0:
            # A restarted process gets its previous port, like a real service.
            port = network._ports.setdefault(self._process.name, 10_000 + len(network._ports))
        return MemoryListener(network._listeners, self._process, host, port, accept)

    async def connect(self, address: str) -> Connection:
        network, process = self._network, self._process
        await asyncio.sleep(network.travel_s() * 2)
        listener = network._listeners.get(address)
        if listener is None or (process.name, listener.owner.name) in network._rejected:
            raise UnreachableError(f"{address} cannot be reached: connection refused", refused=True)
        stream = _Stream(network, process, listener.owner, address, self._streams)
        if network._is_silent(stream):
            stream.leave()
            await asyncio.sleep(network.connect_timeout_s)
            raise UnreachableError(f"{address} cannot be reached: no answer")
        near, far = stream.ends
        listener.accepted(far)
        return near

    async def close(self) -> None:
        for stream in list(self._streams):
            stream.break_off("the transport was closed")


class _Stream(MemoryStream):
    """A stream with keepalive state."""

    def __init__(
        self, network: SimulatedNetwork, client: SimulatedProcess, server: SimulatedProcess, address: str,
        opened: dict[_Stream, None],
    ) -> None:  # fmt: skip
        super().__init__(frozenset({client.name, server.name}), network._streams, opened)
        self.network = network
        self.way = client.name, server.name
        self.ends: tuple[_End, _End] = _End(self, client, address), _End(self, server, client.name)
        self.silent_since: float | None = None

    def flow(self) -> None:
        """Deliver pending frames after a link may have been unblocked."""
        if self.silent_since is not None and not self.network._is_silent(self):
            self.silent_since = None
        for end in self.ends:
            end.arrive()

    def probe(self) -> None:
        """Break the stream if it has been unresponsive for the whole keepalive timeout."""
        network = self.network
        if self.silent_since is None or self.broken is not None:
            return
        if not network._is_silent(self):
            self.silent_since = None
        elif network.timeline.now - self.silent_since >= network.keepalive_s - 1e-6:
            self.break_off("keepalive had no answer")


class _End(MemoryEnd):
    """A stream endpoint that receives frames with latency."""

    def __init__(self, stream: _Stream, process: SimulatedProcess, peer: str) -> None:
        super().__init__(stream, peer, process.loop)
        self.process = process
        self._link = stream
        self._in_flight: deque[tuple[float, bytes | None]] = deque()
        """Frames in flight to this endpoint, with their arrival times."""
        self._last_arrival = 0.0

    def deliver(self, frame: bytes | None) -> None:
        network = self._link.network
        now = network.timeline.now
        # A frame never overtakes an earlier one, whatever latency it draws.
        self._last_arrival = max(self._last_arrival, now + network.travel_s())
        self._in_flight.append((self._last_arrival, frame))
        network.timeline.after(self._last_arrival - now, self.arrive)

    def arrive(self) -> None:
        """Move due frames to the receive buffer unless the link is blocked. Works while the process is paused."""
        link = self._link
        has_arrived = False
        now = link.network.timeline.now + 1e-9  # rounding must not make a due frame look early
        client, server = link.way
        sender = client if self is link.ends[1] else server
        while self._in_flight and self._in_flight[0][0] <= now and link.broken is None:
            if link.network.is_blocked(sender, self.process.name):
                break
            _, frame = self._in_flight.popleft()
            self.unread.append(frame)
            has_arrived = True
            if frame is None:
                link.leave()
        if has_arrived:
            self.loop.call_soon(self.read)

    @property
    def load(self) -> int:
        return len(self._in_flight) + super().load
