"""Connections by host name: how long callers wait for a lookup, and which address is used."""

import asyncio
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager

import pytest

from dbgrains.remote.transport.dialing import LOOKUPS_MAX, Address, NameLookups, open_socket
from tests.support.busy_threads import all_threads_busy

LOOPBACK: list[Address] = [(socket.AF_INET, ("127.0.0.1", 7000))]


class NameServer:
    """Answers when it is told to, and counts the questions."""

    def __init__(self, answer: list[Address] | Exception = LOOPBACK) -> None:
        self.answer = answer
        self.asked: list[str] = []
        self.may_answer = threading.Event()
        self.names = NameLookups(self._resolve)

    def _resolve(self, host: str, port: int) -> list[Address]:
        self.asked.append(host)
        assert self.may_answer.wait(30)
        if isinstance(self.answer, Exception):
            raise self.answer
        return self.answer


@pytest.fixture
def server() -> Iterator[NameServer]:
    server = NameServer()
    yield server
    server.may_answer.set()


@asynccontextmanager
async def listening(host: str = "127.0.0.1") -> AsyncIterator[int]:
    async def serve(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.close()

    async with await asyncio.start_server(serve, host, 0) as server:
        yield server.sockets[0].getsockname()[1]


async def test_resolves_with_busy_executor():
    async with listening("localhost") as port:
        with all_threads_busy():
            (await open_socket("localhost", port, timeout_s=10)).close()


async def test_resolves_without_new_threads(server: NameServer, monkeypatch):
    def refuse(_):
        raise RuntimeError("can't start new thread")

    server.may_answer.set()
    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", refuse)

        assert await server.names.addresses_of("redis", 7000, timeout_s=20) == LOOPBACK


async def test_concurrent_lookups_are_shared(server: NameServer):
    waiting = [asyncio.create_task(server.names.addresses_of("redis", 7000, timeout_s=20)) for _ in range(10)]
    await asyncio.sleep(0)
    waiting[0].cancel()
    server.may_answer.set()

    answers = await asyncio.gather(*waiting[1:])

    assert answers == [LOOPBACK] * 9
    assert server.asked == ["redis"]


async def test_late_result_serves_next_caller(server: NameServer):
    with pytest.raises(TimeoutError):
        await server.names.addresses_of("redis", 7000, timeout_s=0.01)
    server.may_answer.set()

    found = await server.names.addresses_of("redis", 7000, timeout_s=20)

    assert found == LOOPBACK
    assert server.asked == ["redis"]


async def test_failure_is_not_cached():
    server = NameServer(socket.gaierror(socket.EAI_AGAIN, "try again"))
    server.may_answer.set()
    for _ in range(2):
        with pytest.raises(socket.gaierror, match="try again"):
            await server.names.addresses_of("redis", 7000, timeout_s=20)

    assert server.asked == ["redis", "redis"]


async def test_silent_dns_uses_bounded_threads(server: NameServer):
    for number in range(LOOKUPS_MAX):
        with pytest.raises(TimeoutError):
            await server.names.addresses_of(f"host-{number}", 1, timeout_s=0)

    with pytest.raises(OSError, match=f"one-more is not looked up: {LOOKUPS_MAX} DNS lookups"):
        await server.names.addresses_of("one-more", 1, timeout_s=20)
    assert await server.names.addresses_of("127.0.0.1", 7000, timeout_s=20) == LOOPBACK


@pytest.mark.parametrize("address", ["127.0.0.1", "::1"])
async def test_ip_address_skips_dns(server: NameServer, address: str):
    [(_, (host, port, *_))] = await server.names.addresses_of(address, 7000, timeout_s=20)

    assert (host, port) == (address, 7000)
    assert server.asked == []


@pytest.mark.gate
async def test_falls_back_to_next_address(server: NameServer):
    server.may_answer.set()
    async with listening() as port:
        with ExitStack() as stack:
            full = stack.enter_context(socket.socket())  # its backlog is full, so the kernel drops new connections
            full.bind(("127.0.0.1", 0))
            full.listen(0)
            for _ in range(2):
                client = stack.enter_context(socket.socket())
                client.setblocking(False)
                client.connect_ex(full.getsockname())
            refusing = ("127.0.0.1", 1)
            server.answer = [(socket.AF_INET, one) for one in (refusing, full.getsockname(), ("127.0.0.1", port))]

            connection = await open_socket("redis", port, timeout_s=0.9, names=server.names)

        with connection:
            assert connection.getpeername() == ("127.0.0.1", port)


async def test_unreachable_host_raises_os_error(server: NameServer):
    server.may_answer.set()
    server.answer = [(socket.AF_INET, ("127.0.0.1", 1))]

    with pytest.raises(ConnectionRefusedError):
        await open_socket("redis", 1, timeout_s=10, names=server.names)
