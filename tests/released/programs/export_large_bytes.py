"""A grain has a file of 21 MB, whose `repr` and base64 are too long for one line. Its export is imported."""

import asyncio
import os
import subprocess
import sys
import tempfile
from pathlib import Path

import structlog

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, RemoteConfig, State
from dbgrains.testing.redis_server import EmbeddedRedis


class Claim(Grain):
    scan = State(bytes, default=b"")

    async def attach(self) -> None:
        await self.scan.save(bytes(21_000_000))


def cluster():
    lease = LeaseConfig(ttl_s=60, renew_interval_s=10, margin_s=14, gap_s=12, quarantine_s=60, storage_timeout_s=8)
    options = {"remote": RemoteConfig.bind_to_localhost(), "config": ClusterConfig(lease=lease)}
    return Cluster("claims", kinds=[Claim], redis=os.environ["CLAIMS_REDIS"], **options)


def exit_code(*arguments):
    return subprocess.run([sys.executable, "-m", "dbgrains", *arguments], stdout=sys.stderr, check=False).returncode


def export_and_import(url):
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "claims.jsonl")
        program = "tests.released.programs.export_large_bytes:cluster"
        print("export:", exit_code("export", "--program", program, "--out", path))
        print("import:", exit_code("import", path, "--redis", url, "--cluster", "copy"))


async def main():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        os.environ["CLAIMS_REDIS"] = redis.url
        async with cluster() as member:
            await member.grain(Claim, "one", timeout=45).attach()
        await asyncio.to_thread(export_and_import, redis.url)


if __name__ == "__main__":
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    asyncio.run(main())
