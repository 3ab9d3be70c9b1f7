"""Redis has lost a grain's write, and a deployment script runs `doctor`."""

import asyncio
import subprocess
import sys

import structlog

from dbgrains import Cluster
from dbgrains.testing import EmbeddedRedis
from tests.released.programs._account import Account
from tests.released.programs._one_member import outcome_of


async def main(redis):
    async with Cluster("shop", kinds=[Account], redis=redis.url) as cluster:
        ada = cluster.grain(Account, "ada")
        await ada.deposit(5)
        redis.reply_to("DEL", *redis.reply_to("KEYS", "*:S:account/*"))
        print(await outcome_of(ada.deposit(5)))
        command = [sys.executable, "-m", "dbgrains", "doctor", "--cluster=shop", f"--redis={redis.url}"]
        print((await asyncio.to_thread(subprocess.run, command, stdout=sys.stderr, check=False)).returncode)


structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
with EmbeddedRedis(skip_quarantine=True) as server:
    asyncio.run(main(server))
