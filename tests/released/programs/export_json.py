"""An account has a long ledger and a deadline, and is exported with its program."""

import asyncio
import json
import os
import subprocess
import sys
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import structlog

from dbgrains import Cluster, Grain, RemoteConfig, State, StateList
from dbgrains.testing.redis_server import EmbeddedRedis


class Account(Grain, transactional=True):
    due = State(datetime)
    ledger = StateList(int, maxlen=1000)

    async def fill(self) -> None:
        self.due.value = datetime(2027, 3, 1, tzinfo=UTC)
        await self.ledger.extend(range(120))


def cluster():
    return Cluster("bank", kinds=[Account], redis=os.environ["BANK_REDIS"], remote=RemoteConfig.bind_to_localhost())


def exported(folder):
    path = Path(folder, "bank.jsonl")
    command = ["export", "--program", "tests.released.programs.export_json:cluster", "--out", path]
    subprocess.run([sys.executable, "-m", "dbgrains", *command], stdout=sys.stderr, check=True)
    return json.loads(path.read_text().splitlines()[1])["readable"]


async def main():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        os.environ["BANK_REDIS"] = redis.url
        async with cluster() as running:
            await running.grain(Account, "ada", timeout=60).fill()
        with tempfile.TemporaryDirectory() as folder:
            readable = await asyncio.to_thread(exported, folder)
    print(readable["due"], len(readable["ledger"]))


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    asyncio.run(main())
