"""A TCP proxy that injects network faults into connections."""

import asyncio
import random
import re
from enum import Enum
from functools import partial
from types import TracebackType
from typing import Self

_SENTINEL_PORT = re.compile(rb"(?:(?<=\nport\r\n)|(?<=\n127\.0\.0\.1\r\n))\$\d\r\n(\d+)")
"""A server's port in a Sentinel's reply, where it follows the word `port` or the address."""


class Way(Enum):
    """What happens to bytes."""

    OPEN = "open"
    CUT = "cut"
    """Nothing arrives, and connections stay, as behind a firewall that drops packets. TCP sends those again, so a
    connection that outlasts the cut misses no byte."""
    REFUSED = "refused"
    """Connections are closed, and new ones too."""
    LOSING_REPLIES = "losing replies"
    """One answer in five vanishes with its connection's future; requests arrive."""
    HOLDING = "holding"
    """Requests are kept, and arrive when the way is open again; so they are late."""


class Proxy:
    """A proxy between clients and loopback servers, with one listening port per server."""

    def __init__(self, *target_ports: int, seed: int = 0) -> None:
        self._ports = dict.fromkeys(target_ports, 0)
        """By the server's port, ours."""
        self.way = Way.OPEN
        self.loss = 0.2
        self.cuts_reply_to: bytes | None = None
        """The next request with these bytes arrives, but its connection is reset instead of the reply. Then None."""
        self._awaiting_cut: asyncio.Task[None] | None = None
        self._random = random.Random(seed)
        self._changed = asyncio.Event()
        self._servers: list[asyncio.Server] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._writers: set[asyncio.StreamWriter] = set()
        self._forgotten: set[asyncio.StreamWriter] = set()

    def set(self, way: Way) -> None:
        """From now on."""
        self.way = way
        self._changed.set()
        self._changed = asyncio.Event()
        if way is Way.REFUSED:
            for writer in self._writers:
                writer.transport.abort()

    def forget_connections(self) -> None:
        """Drop all further bytes of the open connections without closing them, as a NAT does. New ones work."""
        self._forgotten |= self._writers

    @property
    def port(self) -> int:
        """The port of the proxy, if it forwards to a single server."""
        (port,) = self._ports.values()
        return port

    def url(self, url: str) -> str:
        """The same URL by way of here."""
        return re.sub(r":(\d+)\b", lambda port: f":{self._ports.get(int(port[1]), port[1])}", url)

    async def __aenter__(self) -> Self:
        for target in self._ports:
            server = await asyncio.start_server(partial(self._accept, target), "127.0.0.1", 0)
            self._servers.append(server)
            self._ports[target] = server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        for server in self._servers:
            server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        for writer in self._writers:
            writer.transport.abort()

    async def _accept(self, target: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self._writers.add(writer)
        try:
            if self.way is Way.REFUSED:
                return
            try:
                upstream_reader, upstream = await asyncio.open_connection("127.0.0.1", target)
            except OSError:
                return
            self._writers.add(upstream)
            try:
                async with asyncio.TaskGroup() as group:
                    group.create_task(self._pump(reader, upstream, task, is_reply=False))
                    group.create_task(self._pump(upstream_reader, writer, task, is_reply=True))
            except* OSError, ConnectionError:
                pass
            finally:
                self._writers.discard(upstream)
                upstream.close()
        except asyncio.CancelledError:
            pass  # the proxy is stopping, which closes its connections
        finally:
            self._writers.discard(writer)
            self._tasks.discard(task)
            writer.close()

    async def _pump(
        self,
        source: asyncio.StreamReader,
        target: asyncio.StreamWriter,
        connection: asyncio.Task[None],
        *,
        is_reply: bool,
    ) -> None:
        deaf = False
        while data := await source.read(65536):
            while self.way is Way.CUT or (self.way is Way.HOLDING and not is_reply):
                await self._changed.wait()
            if is_reply and self._awaiting_cut is connection:
                raise ConnectionResetError
            if not is_reply and self.cuts_reply_to is not None and self.cuts_reply_to in data:
                self.cuts_reply_to, self._awaiting_cut = None, connection
            if self.way is Way.LOSING_REPLIES and is_reply and self._random.random() < self.loss:
                deaf = True  # the rest of a stream cannot arrive when a part of it did not
            if not deaf and target not in self._forgotten:
                target.write(_SENTINEL_PORT.sub(self._proxied_port, data) if is_reply else data)
                await target.drain()
        if target.can_write_eof() and target not in self._forgotten:
            target.write_eof()  # the other direction may still have data to send

    def _proxied_port(self, found: re.Match[bytes]) -> bytes:
        """Keeps a client from bypassing the proxy when a Sentinel names one of its servers."""
        port = b"%d" % self._ports.get(int(found[1]), int(found[1]))
        return b"$%d\r\n%s" % (len(port), port)
