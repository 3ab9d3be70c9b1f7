"""`python -m benchmarks` as `make bench` runs it: short, to see that it runs, not how fast."""

import asyncio
import json
import re
import shutil
import subprocess
import sys
from collections import Counter
from contextlib import closing, suppress
from pathlib import Path

import pytest

from benchmarks.harness.catalog import Effort
from benchmarks.harness.isolated import run_isolated
from benchmarks.http.durable_http.wrk import Load
from dbgrains.testing.postgres_server import binaries

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

ROWS = {
    "local_request": 6,
    "remote_request": 4,
    "producer": 6,
    "members": 10,
    "activation": 3,
    "memory": 1,
    "pubsub": 22,
    "identity": 6,
    "typed_calls": 8,
    "gateway": 4,
    "scaling": 3,
    "long_workflows": 2,
    "outbox": 5,
    "features": 14,
    "features_on_redis": 28,
}
FLOORS = {"identity": 3, "scaling": 2, "long_workflows": 1, "outbox": 2, "pubsub": 0, "producer": 0, "members": 0}
"""How many rows have one, where that isn't all."""


async def benchmarks(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "benchmarks", *arguments]
    return await asyncio.to_thread(subprocess.run, command, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("name", sorted(ROWS))
async def test_one_row_per_budget(name: str, tmp_path: Path):
    done = await benchmarks(name, "--quick", "--json", str(tmp_path / "out.json"))

    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "out.json").read_text())
    assert len(rows) == ROWS[name]
    assert all(set(row) == {"name", "value", "unit", "floor", "ratio", "target", "met", "rounds"} for row in rows)
    assert all(row["value"] > 0 for row in rows)
    floors = [(row["floor"], row["ratio"]) for row in rows if row["floor"] is not None]
    assert len(floors) == FLOORS.get(name, len(rows))
    assert all(floor > 0 and ratio > 0 for floor, ratio in floors)
    assert all(row["name"].removeprefix(f"{name}: ")[:20] in done.stdout for row in rows)


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_delays_cover_each_system(tmp_path: Path):
    done = await benchmarks("delays", "--quick", "--peers", "--json", str(tmp_path / "out.json"))

    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "out.json").read_text())
    systems = Counter(row["name"].rpartition(": ")[2] for row in rows)
    assert systems == {"dbgrains on Redis": 15, "dbgrains on PostgreSQL": 15, "Celery": 3, "Redis pub/sub": 3}
    assert all(row["value"] > 0 for row in rows)
    assert sum(row["floor"] is not None for row in rows) == 12


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_tenants_cover_each_system(tmp_path: Path):
    done = await benchmarks("tenants", "--quick", "--peers", "--json", str(tmp_path / "out.json"))

    assert done.returncode == 0, done.stderr
    rows = json.loads((tmp_path / "out.json").read_text())
    systems = Counter(row["name"].rpartition(": ")[2] for row in rows)
    assert systems >= Counter({"dbgrains on Redis": 2, "dbgrains on PostgreSQL": 2, "Celery": 2})
    assert all(row["value"] > 0 for row in rows)


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
async def test_checkout_is_compared_with_asyncpg(tmp_path: Path):
    done = await benchmarks("checkout", "--quick", "--json", str(tmp_path / "out.json"))

    assert done.returncode == 0, done.stderr
    [row] = json.loads((tmp_path / "out.json").read_text())
    assert row["value"] > 0
    assert row["floor"] > 0


async def test_unknown_benchmark_lists_choices():
    done = await benchmarks("speed")

    assert done.returncode == 2
    assert "no such benchmark: speed; there are local_request, " in done.stderr
    assert ", remote_request, " in done.stderr


def test_timeout_is_reported_as_failure(capfd):
    assert run_isolated("gateway", Effort(), timeout_s=0) is None
    assert capfd.readouterr().err.startswith("gateway timed out after 0 s\ngateway failed")


@pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk is not installed")
async def test_http_load_counts_responses_and_fails_on_error():
    paths: list[bytes] = []
    keys: list[bytes] = []
    status = b"200 OK"

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while True:
                request = await reader.readuntil(b"\r\n\r\n")
                paths.append(request.split()[1])
                keys.extend(re.findall(rb"Idempotency-Key: (\S+)", request))
                writer.write(b"HTTP/1.1 %s\r\nContent-Length: 1\r\n\r\n1" % status)

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        load = Load(port, "/%d")
        await load.run(8, seconds=60, requests_max=1000)
        assert sorted(paths) == sorted(b"/%d" % number for number in range(1000))

        await load.run(8, seconds=0.1)
        assert load.acknowledged == len(paths) > 1000

        await load.send_one_key_twice()
        await load.run(8, seconds=60, requests_max=1500, keyed=True)
        assert (len(keys), len(set(keys)), load.acknowledged) == (1502, 1501, len(paths) - 1)

        runs = Load(port, "/runs/%%d")
        for _ in range(2):
            await runs.run(8, seconds=60, requests_max=600)
        assert set(paths[-1200:]) == {b"/runs/%d" % number for number in range(1, 1201)}

        with pytest.raises(RuntimeError, match="status 200: 1"):
            await Load(port, "/", expected_body="3").run(1, seconds=0.1)

        status = b"503 Service Unavailable"
        with pytest.raises(RuntimeError, match="status 503"):
            await load.run(1, seconds=0.1)
