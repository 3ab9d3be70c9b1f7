"""`dbgrains run --workers` as in a container: fixed ports, one health port and fast failover."""

import os
import re
import signal
import socket
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import httpx
import pytest

from dbgrains import Cluster, ClusterConfig, Grain, RemoteConfig, State, idempotent
from dbgrains.config import LeaseConfig
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.cli.run_process import running
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

CONFIG = ClusterConfig(lease=replace(LeaseConfig(), ttl_s=600, margin_s=100, quarantine_s=700))
"""The lease outlasts the test, so only a proof of death can move a grain."""


class Diary(Grain, transactional=False):
    hosts = State(list[int], default=[])

    @idempotent
    async def visit(self) -> list[int]:
        if os.getpid() not in self.hosts.value:
            await self.hosts.save([*self.hosts.value, os.getpid()])
        return self.hosts.value


def member() -> Cluster:
    port = int(os.environ["PORT"])
    remote = RemoteConfig(port=port, advertised_port=port)
    return Cluster("workers", kinds=[Diary], redis=os.environ["REDIS"], remote=remote, config=CONFIG)


def two_free_ports() -> int:
    while True:
        port = free_port()
        with suppress(OSError), socket.create_server(("127.0.0.1", port + 1)):
            return port


async def test_freeze_is_reported_and_crash_fails_over(tmp_path):
    health_port, port = free_port(), two_free_ports()
    arguments = (f"{__name__}:member", "--workers=2", f"--health-port={health_port}")
    addresses = {f"127.0.0.1:{port}", f"127.0.0.1:{port + 1}"}

    async def passes(probe):
        return (await http.get(probe)).is_success

    async def scrapes(count):
        found = set(re.findall(r'member="(.*?)"', (await http.get("metrics")).text))
        return found <= addresses and len(found) == count

    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        httpx.AsyncClient(base_url=f"http://127.0.0.1:{health_port}", timeout=30) as http,
    ):
        root = str(Path(__file__).parents[3])
        with running(tmp_path, *arguments, PORT=str(port), REDIS=redis.url, PYTHONPATH=root) as command:
            command.wait_for("joined cluster='workers'", 2)
            await until(lambda: passes("readyz"), 60)
            async with Cluster("workers", kinds=[Diary], redis=redis.url, config=CONFIG, client=True) as client:
                diary = client.grain(Diary, "ada", timeout=60)
                [host] = await diary.visit()

                os.kill(host, signal.SIGSTOP)
                try:
                    await until(lambda: passes("livez"), 60)
                    assert not await passes("readyz")
                    await until(lambda: scrapes(1), 60)
                    assert "retired" not in command.wait_for("")
                finally:
                    os.kill(host, signal.SIGKILL)

                assert (await diary.visit())[:-1] == [host]
            await until(lambda: passes("startupz"), 60)
            await until(lambda: scrapes(2), 60)
            command.process.terminate()
            code, output = command.ended()

    assert (code, "Traceback" in output) == (0, False), output


def test_health_port_in_use_is_config_error(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        running(tmp_path, "shop", "--workers=auto", f"--health-port={taken.getsockname()[1]}") as command,
    ):
        code, output = command.ended()

    assert code == 78
    assert "change --health-port" in output
