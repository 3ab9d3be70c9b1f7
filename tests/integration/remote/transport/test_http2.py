"""
Peers that violate HTTP/2, stay silent or stop reading harm only themselves, on real sockets.

The unit tests of HTTP/2 cover each rule. These tests cover the cost to a member: time, memory and other connections.
"""

import asyncio
import gc
import queue
import socket
import ssl
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path

import hpack
import psutil
import pytest
import structlog
import trustme

from dbgrains.actor.cells.actor_cell import ActorCell
from dbgrains.actor.pid import PID
from dbgrains.actor.process import ReplyTo
from dbgrains.config import RemoteConfig
from dbgrains.errors import ConnectionLostError, UnreachableError
from dbgrains.remote.handshake import Hello, greet
from dbgrains.remote.transport import Connection
from dbgrains.remote.transport.awaitable_connection import AwaitableConnection
from dbgrains.remote.transport.health import Health
from dbgrains.remote.transport.http2.connection import (
    CONTINUATION,
    DATA,
    END_HEADERS,
    ERROR_NAMES,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW_SIZE,
    PING,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    WINDOW_UPDATE,
    frame,
)
from dbgrains.remote.transport.http2.transport import LINK_PATH, Http2Listener, Http2Transport
from tests.support.certificates import tls
from tests.support.peers import Peer, Peers
from tests.support.waiting import until

pytestmark = pytest.mark.thorough

KEPT_BYTES_MAX = 40 * 1024 * 1024
"""What a member may keep at most for one broken peer: a message of the largest size, and two windows."""

REQUEST = hpack.Encoder().encode(
    [(b":method", b"POST"), (b":scheme", b"http"), (b":path", LINK_PATH), (b"content-type", b"application/grpc")],
    huffman=False,
)  # fmt: skip
OPEN = PREFACE + frame(SETTINGS, 0, 0) + frame(HEADERS, END_HEADERS, 1, REQUEST)
QUICK = {"keepalive_interval_s": 0.2, "keepalive_timeout_s": 0.2}


def streams(*after: bytes) -> Iterator[bytes]:
    """An endless series of new streams, each followed by frames of the types in `after`."""
    for number in count(3, 2):
        stream = number.to_bytes(4, "big")
        yield frame(HEADERS, END_HEADERS, number, REQUEST) + b"".join(part[:5] + stream + part[9:] for part in after)


def forever(part: bytes) -> Callable[[], Iterator[bytes]]:
    return lambda: iter(lambda: part * 1_000, None)


BEGINNING = frame(DATA, 0, 0, struct.pack(">BI", 0, 16_000_000))
"""Of a message that doesn't end."""

FLOODS: dict[str, Callable[[], Iterator[bytes]]] = {
    "pings": forever(frame(PING, 0, 0, bytes(8))),
    "settings": forever(frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 9))),
    "empty frames": forever(frame(DATA, 0, 1)),
    "windows": forever(frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x01")),
    "headers without end": lambda: iter([frame(HEADERS, 0, 3, REQUEST)] + [frame(CONTINUATION, 0, 3, REQUEST)] * 9_999),
    "streams that are reset": lambda: streams(frame(RST_STREAM, 0, 0, bytes(4))),
    "streams that must be reset": lambda: streams(frame(WINDOW_UPDATE, 0, 0, bytes(4))),
    "unfinished messages": lambda: streams(BEGINNING, *[frame(DATA, 0, 0, bytes(200_000))] * 4),
}


@pytest.mark.parametrize("flood", FLOODS)
async def test_flood_closes_only_its_connection(peers: Peers, flood: str):
    a, b = await peers.start("a"), await peers.start("b")
    echo = b.echo()
    assert await a.ask(echo, "before").answer() == "before"
    process = psutil.Process()
    memory, began = process.memory_info().rss, time.process_time()

    said, asked = await asyncio.gather(said_to(b, FLOODS[flood]()), a.ask(echo, "meanwhile").answer())

    assert error_in(said) == "ENHANCE_YOUR_CALM"
    assert asked == "meanwhile"
    assert process.memory_info().rss - memory < 2 * KEPT_BYTES_MAX  # this process is the broken peer as well
    assert time.process_time() - began < 5.0
    assert await a.ask(echo, "after").answer() == "after"


async def said_to(peer: Peer, flood: Iterator[bytes]) -> bytes:
    """Open a stream to a member, send `flood` until it disconnects, and return its response."""
    reader, writer = await connect(peer)
    reading = asyncio.create_task(read_all(reader))
    writer.write(OPEN)
    async with asyncio.timeout(20.0):
        with suppress(ConnectionError):
            unread = 0
            for part in flood:
                writer.write(part)
                unread += len(part)
                if unread > 20_000:  # all share this event loop
                    unread = 0
                    await writer.drain()
                    await asyncio.sleep(0)
                if reading.done():
                    break
        said = await reading
    writer.transport.abort()
    return said


async def connect(peer: Peer, **options: object) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, _, port = peer.address.rpartition(":")
    return await asyncio.open_connection(host, int(port), **options)  # type: ignore[arg-type]


async def read_all(reader: asyncio.StreamReader) -> bytes:
    """Everything until the other side hangs up, in whatever way."""
    said = b""
    with suppress(ConnectionError):
        while more := await reader.read(100_000):
            said += more
    return said


def error_in(said: bytes) -> str:
    """The name of the error that closed a connection."""
    while said:
        size, kind = int.from_bytes(said[:3], "big"), said[3]
        if kind == GOAWAY:
            return ERROR_NAMES[int.from_bytes(said[13:17], "big")]
        said = said[9 + size :]
    return "no GOAWAY"


# --- other languages ------------------------------------------------------------------------------------------


async def test_non_grpc_protocol_is_logged(peers: Peers, tmp_path: Path):
    authority = trustme.CA()
    plain, secure = await peers.start("plain"), await peers.start("secure", tls=tls(tmp_path, authority))
    cases = [
        (plain, b"GET /healthz HTTP/1.1\r\nHost: a\r\n\r\n", "speaks HTTP/1"),
        (plain, b"\x16\x03\x01\x00\xf4\x01\x00\x00\xf0\x03\x03", "speaks TLS"),
        (secure, OPEN, "no TLS connection"),
    ]
    for peer, said, expected in cases:
        with structlog.testing.capture_logs() as logs:
            reader, writer = await connect(peer)
            writer.write(said)
            await read_all(reader)
            writer.close()
            await until(lambda: any(line["event"] == "connection not accepted" for line in logs))

        assert expected in logs[-1]["reason"]


async def test_tcp_probe_is_not_logged(peers: Peers):
    a = await peers.start("a")

    with structlog.testing.capture_logs() as logs:
        _, writer = await connect(a)
        writer.close()
        await writer.wait_closed()
        await until(lambda: not a.remote._listener._without_stream)  # type: ignore[union-attr]

    assert logs == []


# --- silence --------------------------------------------------------------------------------------------------


async def test_vanished_peer_times_out(peers: Peers):
    b = await peers.start("b", **QUICK)
    reader, writer = await connect(b)
    writer.write(OPEN)
    began = time.monotonic()

    await read_all(reader)  # and no ping is answered

    assert 0.2 < time.monotonic() - began < 2.0
    writer.close()


@pytest.mark.parametrize("is_talkative", [False, True])
async def test_stalled_reader_is_bounded_and_times_out(is_talkative: bool):
    ended = asyncio.Event()
    written = 0

    async def fill(connection: Connection) -> None:
        nonlocal written
        stream = AwaitableConnection(connection)
        try:
            while True:
                await stream.send(bytes(100_000))
                written += 100_000
        finally:
            ended.set()

    transport = Http2Transport(RemoteConfig(**QUICK))  # type: ignore[arg-type]
    listener = await transport.serve("127.0.0.1", 0, fill)
    _, writer = await asyncio.open_connection("127.0.0.1", listener.port, limit=1000)
    writer.write(OPEN + frame(WINDOW_UPDATE, 0, 0, b"\x7f\0\0\0") + frame(WINDOW_UPDATE, 0, 1, b"\x7f\0\0\0"))
    async with asyncio.timeout(10.0):
        while not ended.is_set():
            if is_talkative:
                writer.write(frame(PING, 0, 0, bytes(8)))
            await asyncio.sleep(0.02)

    assert written < KEPT_BYTES_MAX
    writer.close()
    await listener.stop()


async def test_closed_window_blocks_only_its_writer(peers: Peers):
    a, b = await peers.start("a"), await peers.start("b")
    closed = frame(SETTINGS, 0, 0, struct.pack(">HI", INITIAL_WINDOW_SIZE, 0))
    reader, writer = await connect(b)
    writer.write(PREFACE + closed + frame(HEADERS, END_HEADERS, 1, REQUEST))
    writer.write(frame(DATA, 0, 1, b"\0\0\0\0\x03abc"))  # an invalid hello, which gets a rejection

    assert await a.ask(b.echo(), "meanwhile").answer() == "meanwhile"
    assert b.remote.statistics.handshakes_refused == 0  # the rejection could not be sent yet
    writer.write(frame(WINDOW_UPDATE, 0, 1, b"\0\x01\0\0"))
    await until(lambda: b.remote.statistics.handshakes_refused == 1)
    writer.close()
    await read_all(reader)


async def test_paused_process_does_not_blame_peers(peers: Peers):
    a, b = await peers.start("a", **QUICK), await peers.start("b", **QUICK)
    echo = b.echo()
    assert await a.ask(echo, "before").answer() == "before"

    for _ in range(3):
        time.sleep(0.6)  # noqa: ASYNC251  longer than a peer may be silent
        await asyncio.sleep(0)

    assert await a.ask(echo, "after").answer() == "after"
    assert a.remote.statistics.connections_lost == 0


async def test_peer_with_blocked_loop_stays_connected(peers: Peers):
    keepalive = {"keepalive_interval_s": 0.5, "keepalive_timeout_s": 0.5}
    a = await peers.start("a", **keepalive)
    found: queue.Queue[PID] = queue.Queue()
    ending = threading.Event()

    def block(context: ActorCell) -> None:
        if isinstance(context.sender, ReplyTo):
            time.sleep(context.message)  # type: ignore[arg-type]
            context.respond("done")

    async def serve() -> None:
        async with AsyncExitStack() as stack:
            b = await Peers(stack, None).start("b", **keepalive)
            found.put(b.spawn("blocks", block))
            await asyncio.to_thread(ending.wait)

    thread = asyncio.create_task(asyncio.to_thread(asyncio.run, serve()))
    target = await asyncio.to_thread(found.get, timeout=10.0)
    try:
        assert await a.ask(target, 0.0).answer() == "done"
        assert await a.ask(target, 1.25).answer() == "done"  # a host that is gone is waited for 1 s
    finally:
        ending.set()
        await thread
    assert a.remote.statistics.connections_lost == 0


@pytest.mark.parametrize("said", [b"", PREFACE + frame(SETTINGS, 0, 0), OPEN], ids=["nothing", "no stream", "no hello"])
async def test_unidentified_peers_time_out_and_block_no_others(
    peers: Peers, said: bytes, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr("dbgrains.remote.transport.http2.transport.WITHOUT_STREAM_MAX", 20)
    monkeypatch.setattr("dbgrains.remote.acceptor.HANDSHAKES_MAX", 20)
    a, b = await peers.start("a"), await peers.start("b", handshake_timeout_s=1.0)
    silent = []
    for _ in range(60):
        reader, writer = await connect(b)
        writer.write(said)
        silent.append((reader, writer))

    assert await a.ask(b.echo(), "let me in").answer() == "let me in"
    async with asyncio.timeout(5.0):
        for reader, writer in silent:
            if said != OPEN:
                await read_all(reader)
            writer.close()
        await until(lambda: said != OPEN or b.remote.statistics.handshakes_refused == 60)


async def test_aborted_handshakes_leak_nothing(peers: Peers, tmp_path: Path):
    config = tls(tmp_path, trustme.CA())
    a, b = await peers.start("a", tls=config), await peers.start("b", tls=config)
    hello = ssl.MemoryBIO()
    client = ssl.create_default_context().wrap_bio(ssl.MemoryBIO(), hello, server_hostname="a")
    with suppress(ssl.SSLWantReadError):
        client.do_handshake()
    begun = hello.read()

    for size in range(0, len(begun), 20):
        _, writer = await connect(b)
        writer.write(begun[:size])
        writer.transport.abort()

    await until(lambda: not b.remote._listener._without_stream)  # type: ignore[union-attr]
    assert await a.ask(b.echo(), "q").answer() == "q"


# --- the connecting side --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("said", "reason"),
    [
        (b"HTTP/1.1 400 Bad Request\r\n\r\n", "speaks HTTP/1"),
        (b"220 mail.example ESMTP\r\n", "does not speak HTTP/2"),
        (b"\x15\x03\x03\0\x02\x02\x46", "speaks TLS"),
        (b"", "closed the connection|is gone: Connection reset"),
        (frame(SETTINGS, 0, 0) + frame(GOAWAY, 0, 0, struct.pack(">II", 0, 11) + b"later"), "ENHANCE_YOUR_CALM: later"),
    ],
)
async def test_non_member_server_is_identified(said: bytes, reason: str):
    async def answer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(said)
        if said:
            await read_all(reader)  # until the transport has understood
        writer.close()

    transport = Http2Transport(RemoteConfig())
    async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises((UnreachableError, ConnectionLostError), match=reason):
            connection = await transport.connect(address)
            await greet(connection, Hello(), 5.0)
    await transport.close()


async def test_non_member_peer_holds_no_request(peers: Peers):
    a = await peers.start("a")

    async def hang_up(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(UnreachableError):
            await a.ask(PID(address, "x"), "q").answer()
        await a.remote.stop()


async def test_connection_during_shutdown_is_closed():
    async def refuse(connection: Connection) -> None:
        raise AssertionError("no stream was opened")

    for rounds in range(6):  # event-loop iterations between connecting and stopping
        listener = Http2Listener(RemoteConfig.bind_to_localhost(), None, Health(), refuse)
        await listener.listen("127.0.0.1", 0)
        await asyncio.sleep(0)
        with socket.create_connection(("127.0.0.1", listener.port)) as peer:
            for _ in range(rounds):
                await asyncio.sleep(0)

            await listener.stop()

            peer.settimeout(10)
            with suppress(ConnectionResetError):
                while await asyncio.to_thread(peer.recv, 4096):
                    pass
    gc.collect()  # a leaked socket causes a ResourceWarning, which is an error
