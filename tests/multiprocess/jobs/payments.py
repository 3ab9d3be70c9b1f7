"""Payments between accounts whose members are killed, stand still and are replaced, and whose database stands still:

    python -m tests.multiprocess.jobs.payments --count 100000 [--accounts 1000] [--store redis|cluster|postgres|memory]

Each payment is one step at its giver, and a call of the outbox to its taker. Each step writes a line into the book of
its account. In the end all lines of all books are checked: that each balance follows from the one before, and that what
was given was taken, once. With `memory` the members are simulated.
"""

import argparse
import asyncio
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, ExitStack
from random import Random
from typing import Final, NamedTuple

import structlog

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    LeaseConfig,
    PostgresStateStore,
    RedisIdentityStorage,
    RedisProvider,
    Reminders,
    RemoteConfig,
    State,
    StateMap,
    run,
    transaction,
)
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.multiprocess.support.announce import announce_and_stay
from tests.support.redis_deployments import ClusterServers

STORES: Final = ("redis", "cluster", "postgres", "memory")
AT_FIRST: Final = 1_000_000
AT_ONCE: Final = 100
FAULTS: Final = 5
STILL_S: Final = 4.0
TIMEOUT_S: Final = 120.0


class Line(NamedTuple):
    """Line of a book: a payment, and what the account has after it."""

    number: int
    cents: int
    """Below 0 for what was given."""
    balance: int


class Account(Grain, transactional=False):
    """Keeps a balance, and a book of all payments."""

    last = State(Line, default=Line(0, 0, AT_FIRST))
    book = StateMap(str, Line)

    async def give(self, payment: str, taker: str, cents: int) -> None:
        if payment in await self.book.get_many([payment]):
            return  # the client has retried
        async with transaction(self):
            await self._write(payment, -cents)
            await self.outbox.call(self.context.grain(Account, taker).take, payment, cents)

    @transaction
    async def take(self, payment: str, cents: int) -> None:
        await self._write(payment, cents)

    async def lines(self) -> dict[str, Line]:
        return {payment: line async for payment, line in self.book.items()}

    async def _write(self, payment: str, cents: int) -> None:
        last = self.last.value
        line = Line(last.number + 1, cents, last.balance + cents)
        self.last.value = line
        await self.book.put(payment, line)


class Customers:
    """Clients that retry each payment until it is accepted."""

    def __init__(self, client: Cluster, count: int, accounts: int, seed: int) -> None:
        self.paid = 0
        self._client = client
        self._count = count
        self._accounts = accounts
        self._draw = Random(seed)
        self._numbers = iter(range(count))

    async def pay(self) -> None:
        await asyncio.gather(*(self._pay() for _ in range(AT_ONCE)))

    async def _pay(self) -> None:
        for number in self._numbers:
            giver, taker = self._draw.sample(range(self._accounts), 2)
            cents = self._draw.randint(1, 1000)
            while True:
                try:
                    await self._client.grain(Account, str(giver), timeout=20).give(str(number), str(taker), cents)
                    break
                except DbgrainsError:
                    await asyncio.sleep(0.2)
            self.paid += 1

    async def check(self) -> list[str]:
        """Return the accounting errors, once all payments have arrived or the wait has timed out."""
        loop = asyncio.get_running_loop()
        until = loop.time() + TIMEOUT_S + self._count / 100
        while (wrong := await self._wrong()) and loop.time() < until:
            await asyncio.sleep(1)
        return wrong

    async def _wrong(self) -> list[str]:
        given, taken, wrong = dict[str, int](), dict[str, int](), []
        for number in range(self._accounts):
            book = await self._client.grain(Account, str(number), timeout=60).lines()
            before = Line(0, 0, AT_FIRST)
            for payment, line in sorted(book.items(), key=lambda item: item[1].number):
                if line.number != before.number + 1 or line.balance != before.balance + line.cents:
                    wrong.append(f"account {number}: {line} follows {before}")
                before = line
                if line.cents > 0 and payment in taken:
                    wrong.append(f"payment {payment} has arrived twice")
                (taken if line.cents > 0 else given)[payment] = abs(line.cents)
        wrong += [f"payment {number} was never made" for number in map(str, range(self._count)) if number not in given]
        wrong += [f"payment {payment} has not arrived" for payment in given.keys() - taken.keys()]
        return wrong + [f"payment {one} has changed" for one, cents in taken.items() if given.get(one) != cents]


def bank(url: str, postgres: str = "", *, client: bool = False) -> Cluster:
    """The cluster object of each process. If `postgres` is given, it stores state and outbox calls."""
    lookup = DbIdentityLookup(RedisIdentityStorage(url, shards=6 if "cluster" in url else 1))
    states = PostgresStateStore(postgres) if postgres and not client else None
    return Cluster(
        "bank", kinds=[] if client else [Account], client=client, provider=RedisProvider(url), lookup=lookup,
        remote=RemoteConfig.bind_to_localhost(), config=ClusterConfig(lease=LeaseConfig.fast()),
        extensions=[] if states is None else [states, Reminders(states.reminder_store())],
    )  # fmt: skip


async def pay(
    url: str, postgres: str, stand_still: Callable[[], Awaitable[None]], count: int, accounts: int, seed: int
) -> list[str]:
    """Make payments on three processes under a series of faults. Return the accounting errors."""

    async def start() -> MemberProcess:
        return await MemberProcess.start(
            "tests.multiprocess.jobs.payments", "--member", url, "--postgres", postgres, ready_timeout_s=TIMEOUT_S
        )

    async with AsyncExitStack() as stack:
        members = [await stack.enter_async_context(await start()) for _ in range(3)]
        customers = Customers(await stack.enter_async_context(bank(url, client=True)), count, accounts, seed)

        async def faults() -> None:
            for fault in range(1, FAULTS + 1):
                while customers.paid < fault * count // (FAULTS + 1):
                    await asyncio.sleep(0.05)
                match fault:
                    case 1 | 4:
                        members.pop(0).kill()
                        members.append(await stack.enter_async_context(await start()))
                    case 2:
                        members[0].pause()
                        await asyncio.sleep(STILL_S)
                        members[0].resume()
                    case 3:
                        await stand_still()
                    case 5:
                        await members.pop(0).terminate()
                        members.append(await stack.enter_async_context(await start()))

        await asyncio.gather(faults(), customers.pay())
        return await customers.check()


def pay_in_memory(count: int, accounts: int, seed: int) -> list[str]:
    """The same with simulated members and their database in memory."""

    async def scenario(sim: Simulation) -> list[str]:
        await sim.open_database()
        for name in ("one", "two", "three"):
            await sim.add_member(name)
        client = await sim.add_client("client")
        customers = Customers(client.cluster, count, accounts, seed)
        paying = client.spawn(customers.pay())
        for fault in range(1, FAULTS + 1):
            while customers.paid < fault * count // (FAULTS + 1):
                await sim.sleep(0.05)
            member = sim.members[0]
            match fault:
                case 1 | 4:
                    member.crash()
                    await sim.add_member(member.name)
                case 2:
                    member.pause(STILL_S)
                case 3:
                    sim.primary.stall()
                    await sim.sleep(STILL_S / 2)
                    sim.primary.resume()
                case 5:
                    await member.leave()
                    await sim.add_member(member.name)
        while not paying.done():
            await sim.sleep(0.05)
        return await client.process.run(customers.check())

    with quiet():
        return Simulation(Stage(kinds=lambda _: [Account], extensions=lambda _: [Reminders()]), seed=seed).run(scenario)


async def experiment(count: int, accounts: int, store: str, *, seed: int = 1) -> list[str]:
    """Start a database, and make payments on it."""
    with ExitStack() as stack:
        found = stack.enter_context(ClusterServers() if store == "cluster" else EmbeddedRedis())
        servers: list[RedisServer] = found.servers if isinstance(found, ClusterServers) else [found]
        postgres = stack.enter_context(PostgresServer()) if store == "postgres" else None

        async def stand_still() -> None:
            for server in servers:
                server.pause()
            if postgres is not None:
                await asyncio.to_thread(postgres.stop, crashes=True)
            await asyncio.sleep(STILL_S / 2)
            if postgres is not None:
                await asyncio.to_thread(postgres.start)
            for server in servers:
                server.resume()

        return await pay(found.url, "" if postgres is None else postgres.dsn, stand_still, count, accounts, seed)


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--accounts", type=int, default=200)
    parser.add_argument("--store", default="redis", choices=STORES)
    parser.add_argument("--member", help=argparse.SUPPRESS)
    parser.add_argument("--postgres", default="", help=argparse.SUPPRESS)
    options = parser.parse_args()
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(50))
    if options.member:
        return run(bank(options.member, options.postgres), until=announce_and_stay)
    began = time.monotonic()
    if options.store == "memory":
        wrong = pay_in_memory(options.count, options.accounts, seed=1)
    else:
        wrong = asyncio.run(experiment(options.count, options.accounts, options.store))
    sys.stdout.write(
        f"{options.count:,} payments in {time.monotonic() - began:.0f} s: {len(wrong)} wrong {wrong[:3]}\n"
    )
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
