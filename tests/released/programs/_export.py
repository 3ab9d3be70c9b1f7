"""Fills one grain, and exports it with its program."""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import structlog

from dbgrains import Cluster, RemoteConfig
from dbgrains.testing.redis_server import EmbeddedRedis


def cluster_with(cls):
    return Cluster("bank", kinds=[cls], redis=os.environ["BANK_REDIS"], remote=RemoteConfig.bind_to_localhost())


async def readable_after_fill(cls, program):
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        os.environ["BANK_REDIS"] = redis.url
        async with cluster_with(cls) as running:
            await running.grain(cls, "ada", timeout=60).fill()
        return await asyncio.to_thread(_exported, program)


def _exported(program):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "bank.jsonl")
        command = ["export", "--program", f"tests.released.programs.{program}:cluster", "--out", path]
        subprocess.run([sys.executable, "-m", "dbgrains", *command], stdout=sys.stderr, check=True)
        return json.loads(path.read_text().splitlines()[1])["readable"]
