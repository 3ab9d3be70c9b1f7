"""Deposits with idempotency keys, on member processes that are killed again and again:

    python -m tests.multiprocess.state.deposits [--count 10000] [--kills 5] [--store redis|postgres]

The client has no retry loop. Every call must succeed, and an account's replies must be 1, 2, 3 and so on up to its
balance, so a lost deposit cannot hide a duplicated one.
"""

import argparse
import asyncio
import sys
from collections import deque
from contextlib import AsyncExitStack

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    Grain,
    PostgresStateStore,
    Reminders,
    State,
    readonly,
    run,
)
from dbgrains.testing.member_process import MemberProcess, announce, parent_gone
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.waiting import until

ACCOUNTS = 100
CONCURRENCY = 64
TIMEOUT_S = 120.0


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def deposit(self, amount: int) -> int:
        self.balance.value += amount
        return self.balance.value

    @readonly
    async def read(self) -> int:
        return self.balance.value


class Customers:
    def __init__(self, client):
        self._client = client
        self._replies = {str(number): [] for number in range(ACCOUNTS)}
        self.problems = []
        self.finished = 0

    async def deposit(self, numbers):
        remaining = iter(numbers)
        await asyncio.gather(*(self._deposit_each(remaining) for _ in range(CONCURRENCY)))

    async def deposit_and_kill(self, numbers, member):
        halfway = self.finished + len(numbers) // 2
        async with asyncio.TaskGroup() as group:
            group.create_task(self.deposit(numbers))
            await until(lambda: self.finished >= halfway, timeout=TIMEOUT_S)
            member.kill()

    async def _deposit_each(self, numbers):
        for number in numbers:
            name = str(number % ACCOUNTS)
            account = self._client.grain(Account, name, timeout=TIMEOUT_S, idempotency_key=str(number))
            try:
                self._replies[name].append(await account.deposit(1))
            except DbgrainsError as error:
                self.problems.append(f"deposit {number} failed: {error}")
            self.finished += 1

    async def audit(self):
        """Compare each account with its replies, and return the sum of the balances."""
        total = 0
        for name, replies in self._replies.items():
            balance = await self._client.grain(Account, name, timeout=TIMEOUT_S).read()
            if sorted(replies) != list(range(1, balance + 1)):
                self.problems.append(f"account {name} has {balance} after the replies {sorted(replies)}")
            total += balance
        return total


async def deposit_through_kills(store, *, count, kills):
    """Return the sum of all balances, and what went wrong."""
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))
        urls = [redis.url, stack.enter_context(PostgresServer()).dsn] if store == "postgres" else [redis.url]

        async def start_member():
            process = await MemberProcess.start(__spec__.name, "--member", *urls, ready_timeout_s=TIMEOUT_S)
            return await stack.enter_async_context(process)

        members = deque(await asyncio.gather(start_member(), start_member()))
        customers = Customers(await stack.enter_async_context(Cluster("bank", redis=redis.url, client=True)))
        for kill in range(kills):
            members.append(await start_member())
            numbers = range(count * kill // kills, count * (kill + 1) // kills)
            await customers.deposit_and_kill(numbers, members.popleft())
        return await customers.audit(), customers.problems


def run_member(redis, postgres=None):
    async def announced(_):
        announce()
        await parent_gone()

    states = postgres and PostgresStateStore(postgres)
    extensions = [states, Reminders(states.reminder_store())] if states else []
    config = ClusterConfig(idempotency_ttl_s=600)
    return run(Cluster("bank", kinds=[Account], config=config, redis=redis, extensions=extensions), until=announced)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--kills", type=int, default=5)
    parser.add_argument("--store", choices=["redis", "postgres"], default="redis")
    parser.add_argument("--member", nargs="+", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.member:
        return run_member(*options.member)
    total, problems = asyncio.run(deposit_through_kills(options.store, count=options.count, kills=options.kills))
    summary = f"{options.count:,} deposits, {options.kills} kills: the sum is {total:,}, with {len(problems)} problems"
    sys.stdout.writelines(f"{line}\n" for line in (*problems[:20], summary))
    return 1 if problems or total != options.count else 0


if __name__ == "__main__":
    sys.exit(main())
