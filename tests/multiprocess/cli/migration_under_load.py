"""Converts accounts from dollars to cents while deposits arrive, and kills a member and the command on the way.

This module is also the application. The variable `DATABASE` has its URL.
"""

import argparse
import asyncio
import json
import logging
import os
import random
import sys
import time
from collections import Counter
from contextlib import AsyncExitStack, suppress

import msgspec
import structlog

from dbgrains import Cluster, DbgrainsError, Grain, RemoteConfig, State
from dbgrains.backup.databases import reading
from dbgrains.backup.scan import scan_grains
from dbgrains.interfaces.state_store import Write
from dbgrains.state.encoding.versioned import split_version
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.backup import postgres_place, redis_place
from tests.support.waiting import until

PROGRAM = "tests.multiprocess.cli.migration_under_load:program"


def to_cents(dollars: int) -> int:
    return 100 * dollars


class Account(Grain, transactional=True):
    balance = State(int, default=0, upgrade=to_cents)

    async def deposit(self, cents: int) -> None:
        self.balance.value += cents


def program(url=None, **options):
    url = url or os.environ["DATABASE"]
    database = {"redis" if url.startswith("redis") else "postgres": url}
    return Cluster("bank", **{"kinds": [Account], **options}, remote=RemoteConfig.bind_to_localhost(), **database)


class Run:
    def __init__(self, url, grains, stack):
        self.url, self.grains, self.stack = url, grains, stack
        self.deposits, self.latencies, self.figures = Counter(), [], {}
        self.is_over = False

    async def start(self, *arguments, output=asyncio.subprocess.DEVNULL):
        sys.stderr.write(f"{time.strftime('%X')} dbgrains {' '.join(arguments)}\n")
        environment = os.environ | {"DATABASE": self.url, "DBGRAINS_PROGRAM": PROGRAM}
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "dbgrains", *arguments, env=environment, stdout=output, stderr=output
        )
        self.stack.push_async_callback(kill, process)
        return process

    async def command(self, *arguments):
        began = time.monotonic()
        process = await self.start(*arguments, "--json", output=asyncio.subprocess.PIPE)
        output, errors = await process.communicate()
        assert process.returncode == 0, (arguments, output, errors)
        return json.loads(output), time.monotonic() - began

    def backend(self):
        return (redis_place if self.url.startswith("redis") else postgres_place)("bank", self.url)

    async def store_dollars(self):
        """Store the accounts as an import does, which is faster than calling them."""
        await (backend := self.backend()).open(is_new=True)
        for first in range(0, self.grains, 250):
            dollars = {f"account/{n}": msgspec.msgpack.encode(n) for n in range(first, min(first + 250, self.grains))}
            tokens = await backend.claim(list(dollars))
            await asyncio.gather(
                *(backend.write(one, tokens[one], 0, Write({"balance": dollars[one]})) for one in dollars)
            )
            await backend.release(tokens)
        await backend.close()

    async def stored_balances(self):
        async with reading(self.backend()) as backend:
            grains = (one async for batch in scan_grains(backend, "account", lambda _: ()) for one in batch)
            return {int(one.identity.identity): split_version(one.stored.values["balance"]) async for one in grains}

    async def deposit_forever(self, client, rng):
        while not self.is_over:
            number, key, began = rng.randrange(self.grains), str(rng.getrandbits(64)), time.monotonic()
            while True:
                with suppress(DbgrainsError):
                    await client.grain(Account, number, idempotency_key=key, timeout=30).deposit(1)
                    break
                await asyncio.sleep(0.1)
            self.deposits[number] += 1
            self.latencies.append(time.monotonic() - began)
            await asyncio.sleep(0.02)

    async def migrate_through_kills(self, members):
        first = await self.start("migrate", "--yes", output=asyncio.subprocess.PIPE)
        await first.stderr.readline()  # its first progress
        await kill(members[0])
        for _ in range(2):
            await first.stderr.readline()
        await kill(first)
        self.figures["first command's exit code"] = first.returncode
        self.latencies.clear()
        result, took_s = await self.command("migrate", "--yes")
        assert result["obsolete_upgrades"] == {"account.balance": 2}
        self.figures |= {
            "second command's writes": result["writes"],
            "writes per second": round(result["writes"] / took_s),
        }

    async def run(self, seed):
        await self.store_dollars()
        result, took_s = await self.command("migrate", "--check")
        assert result["outdated"] == {"account.balance": self.grains}
        self.figures["checked per second"] = round(self.grains / took_s)
        members = [await self.start("run", PROGRAM) for _ in range(3)]
        async with program(self.url, kinds=[], client=True) as client:
            await until(lambda: len(client.members) == 3, timeout=90)
            async with asyncio.TaskGroup() as load:
                for number in range(4):
                    load.create_task(self.deposit_forever(client, random.Random(seed + number)))
                await until(lambda: self.deposits, timeout=90)
                await self.migrate_through_kills(members)
                self.is_over = True
        stored = await self.stored_balances()
        expected = {n: (2, msgspec.msgpack.encode(100 * n + self.deposits[n])) for n in range(self.grains)}
        p99_s = sorted(self.latencies)[len(self.latencies) * 99 // 100]
        wrong = sum(stored.get(number) != balance for number, balance in expected.items())
        return self.figures | {"deposits": self.deposits.total(), "p99 ms": round(p99_s * 1000), "wrong": wrong}


async def kill(process):
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


async def migrate_under_load(store, grains, seed):
    async with AsyncExitStack() as stack:
        if store == "redis":
            url = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        else:
            url = stack.enter_context(PostgresServer()).dsn
        return await Run(url, grains, stack).run(seed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--store", choices=["redis", "postgres"], default="redis")
    parser.add_argument("--grains", type=int, default=200_000)
    parser.add_argument("--seed", type=int, default=1)
    options = vars(parser.parse_args())
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.ERROR))
    figures = asyncio.run(migrate_under_load(**options))
    sys.stdout.write(f"{options | figures}\n")
    sys.exit(bool(figures["wrong"]))
