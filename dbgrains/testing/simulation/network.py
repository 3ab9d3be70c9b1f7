"""A simulated network: streams between processes, with time on the way and faults.

A stream behaves as one over TCP does. Frames arrive whole, in order and once, or the stream breaks; what is lost
on the wire is sent again and comes late; what was under way when a link was blocked arrives when it is open
again, unless keepalive has given the stream up before. A process that crashed resets its streams; one that
lost its power says nothing, and is found out by keepalive. A firewall refuses connections as a dead process does.
"""

from __future__ import annotations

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


class SimulatedNetwork:
    """Network between the processes of one simulation."""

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
        """A stream on which nothing passes for this long breaks at both ends."""
        self.connect_timeout_s = connect_timeout_s
        self.loss = 0.0
        """Share of frames that are lost once, and arrive a retransmission later."""
        self.lag_s = 0.0
        """Up to this much more latency."""
        self.random = random.Random(f"{seed}/network")
        self.powerless: set[str] = set()
        """Processes that end, if they crash, without a word to those who are connected."""
        self._blocked: dict[tuple[str, str], None] = {}
        self._rejected: dict[tuple[str, str], None] = {}
        self._listeners: dict[str, MemoryListener[SimulatedProcess]] = {}
        self._streams: dict[_Stream, None] = {}
        self._ports: dict[str, int] = {}

    def transport(self, process: SimulatedProcess) -> SimulatedTransport:
        """The process's way into this network."""
        process.on_pause.append(self._silenced)
        process.on_crash.append(self._crashed)
        return SimulatedTransport(self, process)

    # --- faults

    def block(self, sender: str, receiver: str) -> None:
        """Let nothing pass in one direction; `ALL_PROCESSES` stands for all processes."""
        self._blocked[sender, receiver] = None
        self._watch()

    def unblock(self, sender: str, receiver: str) -> None:
        """Undo `block`: what waits arrives, on streams that are not broken yet."""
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
        """Refuse connections from one process to another, as a firewall does, but not the other way round."""
        self._rejected[client, server] = None
        for stream in [stream for stream in self._streams if stream.way == (client, server)]:
            stream.break_off(f"a firewall reset the stream to {server}")

    def accept(self, client: str, server: str) -> None:
        """Undo `reject`."""
        self._rejected.pop((client, server), None)

    def heal_everything(self) -> None:
        """End all faults: no link is blocked, nothing is lost."""
        self.loss = self.lag_s = 0.0
        self._blocked.clear()
        self._rejected.clear()
        for stream in list(self._streams):
            stream.flow()

    def break_streams(self, name: str) -> None:
        """Reset all streams of a process; new ones can be opened at once."""
        for stream in [stream for stream in self._streams if name in stream.names]:
            stream.break_off(f"a stream of {name} was reset")

    def is_blocked(self, sender: str, receiver: str) -> bool:
        blocked = self._blocked
        return bool(blocked) and (
            (sender, receiver) in blocked or (sender, ALL_PROCESSES) in blocked or (ALL_PROCESSES, receiver) in blocked
        )

    # --- for streams

    def travel_s(self) -> float:
        """Time that one frame needs to arrive."""
        seconds = self.random.uniform(*self.latency_s)
        if self.lag_s:
            seconds += self.random.random() * self.lag_s
        if self.loss and self.random.random() < self.loss:
            seconds += 0.2
        return seconds

    def _is_silent(self, stream: _Stream) -> bool:
        """True if a probe on the stream would stay without an answer."""
        one, other = stream.way
        return (
            self.is_blocked(one, other)
            or self.is_blocked(other, one)
            or any(not end.process.is_running for end in stream.ends)
        )

    def _watch(self) -> None:
        """See to it that streams that have just gone silent are given up in time."""
        for stream in self._streams:
            if stream.silent_since is None and self._is_silent(stream):
                stream.silent_since = self.timeline.now
                self.timeline.after(self.keepalive_s, stream.probe)

    def _silenced(self, _: SimulatedProcess) -> None:
        self._watch()

    def _crashed(self, process: SimulatedProcess) -> None:
        for address in [a for a, listener in self._listeners.items() if listener.owner is process]:
            del self._listeners[address]
        for stream in [stream for stream in self._streams if any(end.process is process for end in stream.ends)]:
            if process.name not in self.powerless:
                self.timeline.after(self.travel_s(), partial(stream.break_off, f"{process.name} reset the stream"))
        self._watch()


class SimulatedTransport:
    """One process's way into a `SimulatedNetwork`."""

    def __init__(self, network: SimulatedNetwork, process: SimulatedProcess) -> None:
        self._network = network
        self._process = process
        self._streams: dict[_Stream, None] = {}

    async def serve(self, host: str, port: int, accept: Accept) -> Listener:
        network = self._network
        if port == 0:
            # A process that comes back under its name gets its port again, as a restarted service does.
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
    """A stream, and whether it is silent."""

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
        """A link may be open again."""
        if self.silent_since is not None and not self.network._is_silent(self):
            self.silent_since = None
        for end in self.ends:
            end.arrive()

    def probe(self) -> None:
        """Keepalive: give up a stream that has been silent all the time."""
        network = self.network
        if self.silent_since is None or self.broken is not None:
            return
        if not network._is_silent(self):
            self.silent_since = None
        elif network.timeline.now - self.silent_since >= network.keepalive_s - 1e-6:
            self.break_off("keepalive had no answer")


class _End(MemoryEnd):
    """An end whose frames need time on their way."""

    def __init__(self, stream: _Stream, process: SimulatedProcess, peer: str) -> None:
        super().__init__(stream, peer, process.loop)
        self.process = process
        self._link = stream
        self._under_way: deque[tuple[float, bytes | None]] = deque()
        """Frames on their way to the machine, with the time at which they arrive."""
        self._last_arrival = 0.0

    def deliver(self, frame: bytes | None) -> None:
        network = self._link.network
        now = network.timeline.now
        self._last_arrival = max(self._last_arrival, now + network.travel_s())
        self._under_way.append((self._last_arrival, frame))
        network.timeline.after(self._last_arrival - now, self.arrive)

    def arrive(self) -> None:
        """Take what has come as far as this machine, as long as the link is open. Its process may stand still."""
        link, came = self._link, False
        now = link.network.timeline.now + 1e-9
        client, server = link.way
        sender = client if self is link.ends[1] else server
        while self._under_way and self._under_way[0][0] <= now and link.broken is None:
            if link.network.is_blocked(sender, self.process.name):
                break
            _, frame = self._under_way.popleft()
            self.unread.append(frame)
            came = True
            if frame is None:
                link.leave()
        if came:
            self.loop.call_soon(self.read)

    @property
    def load(self) -> int:
        return len(self._under_way) + super().load
