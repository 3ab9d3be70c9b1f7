"""The output of an application that cannot join: the line in its code, the cause and the fix."""

import asyncio
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import dbgrains

pytestmark = pytest.mark.multiprocess

PACKAGE = Path(dbgrains.__file__).parent

PROGRAM = """
import asyncio
from fastapi import FastAPI
from dbgrains import Cluster, ConfigError, Grain, RemoteConfig
from dbgrains.asgi import cluster_lifespan

class Counter(Grain):
    async def increment(self) -> int:
        return 1

class Archive:
    async def start(self, cluster):
        open_archive()

    async def stop(self):
        pass

def open_archive():
    raise ConfigError("no archive")

def make_cluster():
    return Cluster("shop", kinds=[Counter], OPTIONS)

async def main():
    async with make_cluster():
        pass

app = FastAPI(lifespan=cluster_lifespan(make_cluster))

if __name__ == "__main__":
    asyncio.run(main())
"""

WAYS = {
    "asyncio.run": ["shop.py"],
    "dbgrains run": ["-m", "dbgrains", "run", "shop:make_cluster"],
    "uvicorn": ["-m", "uvicorn", "shop:app"],
}


@pytest.fixture
def taken_port() -> Iterator[int]:
    """A port of our own: it refuses connections, and can't be bound again."""
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        yield taken.getsockname()[1]


async def errors_of(folder: Path, options: str, *arguments: str) -> str:
    """The output of the program before it fails."""
    (folder / "shop.py").write_text(PROGRAM.replace("OPTIONS", options))
    command = [sys.executable, *arguments]
    done = await asyncio.to_thread(subprocess.run, command, cwd=folder, capture_output=True, text=True, timeout=100)
    assert done.returncode != 0
    return done.stderr


@pytest.mark.parametrize("way", WAYS)
async def test_missing_redis_is_explained(tmp_path: Path, taken_port: int, way: str):
    errors = await errors_of(tmp_path, f"redis='redis://127.0.0.1:{taken_port}'", *WAYS[way])

    said = [line for line in errors.splitlines() if "StorageUnavailableError: " in line]
    assert len(said) == 1, errors
    assert f"nothing answers at redis://127.0.0.1:{taken_port}/0: Connection refused" in said[0]
    assert "Start Redis or Valkey there, or correct the address" in said[0]
    shown = set(re.findall(rf'"{re.escape(str(PACKAGE))}/(\S+)\.py"', errors))
    assert shown <= {"core/cluster/cluster", "asgi/lifespan"}, "our own calls tell a user nothing"


async def test_port_in_use_is_explained(tmp_path: Path, taken_port: int):
    options = f"redis='redis://127.0.0.1:{taken_port}', remote=RemoteConfig(port={taken_port})"

    errors = await errors_of(tmp_path, options, *WAYS["asyncio.run"])

    assert f"cannot bind 127.0.0.1:{taken_port}: address already in use" in errors
    assert "set another `port`" in errors.splitlines()[-1]


async def test_extension_failure_shows_traceback(tmp_path: Path):
    errors = await errors_of(tmp_path, "extensions=[Archive()]", *WAYS["asyncio.run"])

    assert "in open_archive" in errors
    assert errors.splitlines()[-1].endswith("no archive")
