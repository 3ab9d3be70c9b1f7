"""Device reports on a local PostgreSQL: each acknowledged report is stored exactly once."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import asyncpg
import pytest

from dbgrains import Cluster, GrainError, Reminders, StorageUnavailableError
from dbgrains.testing import PostgresServer, cluster_of
from dbgrains.testing.postgres_server import binaries
from examples.devices import devices
from examples.devices.devices import Device
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

NOW = datetime(2026, 1, 1, tzinfo=UTC)


@pytest.fixture(scope="module")
def postgres() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


@pytest.fixture
async def cluster(postgres: PostgresServer, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Cluster]:
    monkeypatch.setenv("DEVICES_POSTGRES", postgres.dsn)
    async with devices.new_cluster() as cluster:
        yield cluster


async def rows(postgres: PostgresServer, where: str) -> int:
    database = await asyncpg.connect(postgres.dsn)
    try:
        return await database.fetchval(f"SELECT count(*) FROM readings WHERE {where}")
    finally:
        await database.close()


async def test_reports_and_alarms_are_deduplicated(cluster, postgres):
    alarms: list[devices.Alarm] = []

    async def alarmed(context) -> None:
        alarms.append(context.message)

    await cluster.subscribe(devices.ALARMS, alarmed)
    reports = [(f"d{number}", NOW + timedelta(seconds=step)) for number in range(100) for step in (0, 0, 1, 2)]

    await asyncio.gather(*(cluster.grain(Device, name).report(at, 90.0) for name, at in reports))

    assert await rows(postgres, "device LIKE 'd%'") == 300
    assert await cluster.grain(Device, "d7").latest() == 90.0
    await until(lambda: len(alarms) >= 100)
    assert len({alarm.device for alarm in alarms}) == len(alarms) == 100


async def test_no_second_alarm_after_member_leaves(postgres):
    alarms: list[devices.Alarm] = []

    async def alarmed(context) -> None:
        alarms.append(context.message)

    archive = devices.Archive(postgres.dsn)
    kinds = [Device.kind(provider={devices.Archive: archive})]
    async with cluster_of(
        2, kinds=kinds, messages=[devices.Alarm], client=True, topics=True, extensions=lambda: [Reminders()]
    ) as cluster:
        await archive.start(cluster.client)
        await cluster.client.subscribe(devices.ALARMS, alarmed)
        oven = cluster.client.grain(Device, "oven")

        await asyncio.gather(*(oven.report(NOW + timedelta(seconds=second), 95.0) for second in range(2)))
        await until(lambda: alarms)
        await cluster.leave(cluster.owner_of("oven", "device"))
        await oven.report(NOW + timedelta(seconds=3), 95.0)
        await oven.report(NOW + timedelta(seconds=4), 20.0)
        await oven.report(NOW + timedelta(seconds=5), 96.0)
        await until(lambda: len(alarms) >= 2)
        await archive.detach()

    assert [alarm.celsius for alarm in alarms] == [95.0, 96.0]


async def test_unstored_report_can_be_retried(cluster, postgres):
    device = cluster.grain(Device, "patient")
    await device.report(NOW, 20.0)
    postgres.stop(crashes=True)

    with pytest.raises(GrainError, match="not stored") as caught:
        await device.report(NOW + timedelta(seconds=1), 21.0)
    postgres.start()
    await device.report(NOW + timedelta(seconds=1), 21.0)

    assert caught.value.code == "not_stored"
    assert await rows(postgres, "device = 'patient'") == 2


async def test_missing_database_is_explained(monkeypatch):
    with socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        monkeypatch.setenv("DEVICES_POSTGRES", f"postgresql://127.0.0.1:{refusing.getsockname()[1]}/devices")

        with pytest.raises(StorageUnavailableError, match="start it, `createdb devices`"):
            await devices.new_cluster().start_member()


async def test_simulation_counts_stored_reports(postgres):
    variables = {**os.environ, "DEVICES_POSTGRES": postgres.dsn}
    command = [sys.executable, "simulate.py", "--devices", "100", "--every", "0.5", "--chatty", "1", "--seconds", "2"]

    done = await asyncio.to_thread(
        subprocess.run, command, cwd=Path(__file__).parent, env=variables, capture_output=True, text=True, timeout=60
    )

    assert done.returncode == 0, done.stderr
    counted = re.search(r"([\d,]+) reports were answered", done.stdout)
    assert counted, done.stdout
    answered = int(counted[1].replace(",", ""))
    stored = await rows(postgres, "device LIKE 'device-%' OR device LIKE 'chatty-%'")
    assert 0 < answered <= stored <= answered + 101  # those under way at the end may be stored, too
