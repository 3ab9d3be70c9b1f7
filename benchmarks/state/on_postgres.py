"""Features on PostgreSQL: the time of each beside the same work in plain asyncpg.

Each row has a usual size and ten times that, so a cost that grows faster than the work shows as a rising ratio. Calls
are made one after the other, from another member. Both members run in this process, and PostgreSQL does not fsync. The
baseline is one statement on one connection, and encodes or decodes its values with msgspec.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Iterator
from contextlib import aclosing
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any, Final

import asyncpg
import msgspec

from benchmarks.harness.catalog import Effort
from benchmarks.harness.pairs import Pair
from benchmarks.harness.report import Row, report_skipped
from dbgrains import Cluster, Grain, State, StateList, StateMap, Topics, readonly, transaction
from dbgrains.testing import postgres_server

DAY: Final = timedelta(days=1)


@dataclass(frozen=True)
class Line:
    """A small record."""

    sku: str
    quantity: int


def lines_of(size: int) -> list[Line]:
    return [Line(f"sku-{number}", number) for number in range(size)]


class Shelf(Grain, transactional=True):
    """Has one method for each row."""

    lines = StateMap(int, Line)
    log = StateList(Line, maxlen=1000)
    coins = State(int, default=0, index=True)

    async def put(self, first: int, size: int) -> None:
        await self.lines.put_many(dict(enumerate(lines_of(size), first)))

    async def put_if_room(self) -> None:
        await self.lines.put(await self.lines.count(), Line("sku", 1))

    async def get(self, size: int) -> int:
        return len(await self.lines.get_many(range(size)))

    @readonly
    async def scan(self) -> int:
        return sum([line.quantity async for _, line in self.lines.items()])

    async def extend(self, size: int) -> None:
        await self.log.extend(lines_of(size))

    async def leave(self) -> None:
        self.context.deactivate()

    async def add(self, amount: int) -> None:
        self.coins.value += amount

    async def store_jobs(self, size: int) -> None:
        for _ in range(size):
            await self.outbox.call_later(DAY, self.add, 1)

    async def set_reminders(self, size: int) -> None:
        for number in range(size):
            await self.reminders.set(str(number), self.leave, after=DAY)

    async def cancel_reminders(self, size: int) -> None:
        for number in range(size):
            await self.reminders.cancel(str(number))

    @transaction(across=True)
    async def pay(self, payees: list[Shelf]) -> None:
        for payee in payees:
            await payee.add(1)

    async def stream(self, size: int) -> AsyncIterator[Line]:
        for line in lines_of(size):
            yield line


class Table:
    """The baselines: a table of encoded lines, each in a group."""

    def __init__(self, connection: Any) -> None:
        self._connection, self._fresh = connection, count(10**6, 10**4)
        self._decode = msgspec.json.Decoder(Line).decode

    async def put(self, group: str, size: int, first: int = 0) -> None:
        await self._connection.execute(
            "INSERT INTO lines SELECT $1, * FROM unnest($2::bigint[], $3::bytea[]) "
            "ON CONFLICT (name, key) DO UPDATE SET value = excluded.value",
            group,
            range(first, first + size),
            list(map(msgspec.json.encode, lines_of(size))),
        )

    def append(self, group: str, size: int) -> Awaitable[None]:
        return self.put(group, size, next(self._fresh))

    async def read(self, group: str, size: int) -> list[Line]:
        rows = await self._connection.fetch(
            "SELECT value FROM lines WHERE name = $1 ORDER BY key LIMIT $2", group, size
        )
        return [self._decode(row[0]) for row in rows]

    async def put_and_delete(self, group: str, size: int) -> None:
        await self.put(group, size)
        await self._connection.execute("DELETE FROM lines WHERE name = $1", group)


async def rows(effort: Effort) -> list[Row]:
    """Milliseconds per call."""
    if postgres_server.binaries() is None:
        report_skipped("on_postgres", "it needs PostgreSQL: apt-get install postgresql")
        return []
    with postgres_server.PostgresServer() as server:
        connection = await asyncpg.connect(server.dsn)
        await connection.execute("CREATE TABLE lines (name text, key bigint, value bytea, PRIMARY KEY (name, key))")
        host, caller = (
            Cluster("corners", kinds=kinds, postgres=server.dsn, extensions=[Topics(keep={"news": DAY})])
            for kinds in ([Shelf], [])
        )
        found = []
        async with host, caller:
            for factor in (1, 10):
                async with aclosing(_pairs(caller, Table(connection), factor)) as pairs:
                    found += [await pair.row(max(2, int(50 * effort.scale) // factor), effort) async for pair in pairs]
        await connection.close()
    return [row for both in zip(found[: len(found) // 2], found[len(found) // 2 :], strict=True) for row in both]


async def _pairs(cluster: Cluster, table: Table, factor: int) -> AsyncGenerator[Pair]:
    """Prepare the data of each pair, and yield it."""
    names: Iterator[str] = (f"{factor}-{number}" for number in count())

    def shelf() -> Shelf:
        return cluster.grain(Shelf, next(names), timeout=60)

    ten, hundred, thousand = 10 * factor, 100 * factor, 1000 * factor
    group = next(names)
    await table.put(group, thousand)

    small = shelf()
    yield Pair(f"put {hundred:,} entries", lambda: small.put(0, hundred), lambda: table.put(group, hundred))
    yield Pair(f"get {hundred:,} entries", lambda: small.get(hundred), lambda: table.read(group, hundred))

    large = shelf()
    for first in range(0, thousand, 1000):
        await large.put(first, 1000)
    yield Pair(f"scan {thousand:,} entries", large.scan, lambda: table.read(group, thousand))
    yield Pair(f"count {thousand:,} entries, and put one", large.put_if_room, lambda: table.append("counted", 1))

    log = shelf()
    await log.extend(hundred)
    yield Pair(f"activate with a list of {hundred:,}", log.leave, lambda: table.read(group, hundred))
    yield Pair(f"append {ten} items", lambda: log.extend(ten), lambda: table.append("log", ten))
    yield Pair(f"store {ten} jobs", lambda: shelf().store_jobs(ten), lambda: table.append("jobs", ten))

    async def set_and_cancel() -> None:
        await small.set_reminders(ten)
        await small.cancel_reminders(ten)

    yield Pair(f"set and cancel {ten} reminders", set_and_cancel, lambda: table.put_and_delete("reminders", ten))

    payees = [shelf() for _ in range(6 * factor)]
    yield Pair(f"pay {len(payees)} grains", lambda: small.pay(payees), lambda: table.put(group, len(payees)))

    async def find() -> object:
        return await cluster.find(Shelf, Shelf.coins > 0).page(len(payees), values=Shelf.coins)

    yield Pair(f"find {len(payees)} grains with values", find, lambda: table.read(group, len(payees)))

    async def read_stream() -> object:
        return [line async for line in small.stream(hundred)]

    yield Pair(f"stream {hundred:,} items", read_stream, lambda: table.read(group, hundred))

    publisher, messages = cluster.publisher(), [f"message {number}" for number in range(ten)]
    yield Pair(
        f"publish {ten} messages", lambda: publisher.publish_batch("news", messages), lambda: table.append("news", ten)
    )
