"""The servers that tests, demo and benchmarks start."""

import asyncio
import os
import signal
import subprocess
import sys
import textwrap
import time
from pathlib import Path

import pytest
import redis

from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer, RedisServerError
from tests.support.redis_servers import ALL_SERVERS


@pytest.mark.parametrize("kind", ALL_SERVERS)
@pytest.mark.parametrize("unix_socket", [False, True], ids=["port", "socket"])
def test_responds_at_its_url(kind: type[EmbeddedRedis], unix_socket: bool):
    with kind(unix_socket=unix_socket) as server, redis.from_url(server.url, protocol=2) as client:
        assert client.set("k", "v")
        assert server.reply_to("GET", "k") == "v"
        assert [server.command("DEL", "k"), server.command("PING")] == [":1", "+PONG"]
        assert "running" in repr(server)

    assert not server.is_running


@pytest.mark.parametrize("kind", ALL_SERVERS)
@pytest.mark.parametrize("persistent", [False, True])
def test_restart_keeps_address_and_optionally_data(kind: type[EmbeddedRedis], persistent: bool):
    with kind(persistent=persistent) as server:
        server.reply_to("SET", "k", "v")
        before = server.url

        server.restart()

        assert server.url == before
        assert server.reply_to("EXISTS", "k") == int(persistent)


def test_frozen_server_resumes():
    with EmbeddedRedis() as server:
        server.pause()
        with pytest.raises(OSError, match="Timeout"):
            server.reply_to("PING", timeout_s=0.1)
        server.resume()

        assert server.reply_to("PING") == "PONG"


def test_frozen_server_can_be_stopped():
    with EmbeddedRedis() as server:
        server.pause()
        server.stop()

        assert not server.is_running


async def test_start_does_not_block_loop():
    ticks = 0

    async def tick() -> None:
        nonlocal ticks
        while True:
            ticks += 1
            await asyncio.sleep(0.001)

    ticking = asyncio.create_task(tick())
    async with EmbeddedRedis() as server:
        assert server.is_running
        assert ticks > 3
    ticking.cancel()


def test_stop_leaks_nothing():
    with EmbeddedRedis() as server:
        folder, pid = server._folder(), server.pid

    assert not folder.exists()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)


def test_unknown_setting_fails_with_log():
    with pytest.raises(RedisServerError, match="no-such-setting"), EmbeddedRedis(options={"no-such-setting": "1"}):
        pass


@pytest.mark.slow
def test_server_dies_with_parent():
    program = textwrap.dedent(
        """
        from dbgrains.testing.redis_server import EmbeddedRedis
        import time
        server = EmbeddedRedis()
        server.start()
        print(server.pid, flush=True)
        time.sleep(60)
        """
    )
    process = subprocess.Popen([sys.executable, "-c", program], stdout=subprocess.PIPE, cwd=Path(__file__).parents[3])
    assert process.stdout is not None
    pid = int(process.stdout.readline())
    os.kill(pid, 0)

    process.send_signal(signal.SIGKILL)
    process.wait()
    process.stdout.close()

    deadline = time.monotonic() + 5
    while _is_alive(pid):
        assert time.monotonic() < deadline, "the server outlived us"
        time.sleep(0.01)


def _is_alive(pid: int) -> bool:
    try:
        state = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    except FileNotFoundError:
        return False
    return state != "Z"


def test_servers_are_isolated():
    servers: list[RedisServer] = [EmbeddedRedis() for _ in range(3)]
    try:
        for server in servers:
            server.start()
        assert len({server.url for server in servers}) == 3
    finally:
        for server in servers:
            server.close()
