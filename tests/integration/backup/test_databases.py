"""The tutorial's service moves between databases as docs/operations/backup.md describes, with unfinished work."""

import asyncio
import json
import sys
from datetime import timedelta
from functools import partial

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    State,
    StorageUnavailableError,
    Topics,
    TopicsConfig,
    transaction,
    workflow,
)
from dbgrains.management.client.topics import read_dead_letters, redeliver_dead_letter
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.architecture.pages import empty_module, examples
from tests.architecture.source import TUTORIAL
from tests.multiprocess.support.commands import run
from tests.support.waiting import until

pytestmark = [
    pytest.mark.thorough,
    pytest.mark.timeout(200),
    pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed"),
]


class Wallet(Grain, transactional=False):
    cents = State(int, default=0)

    @transaction
    async def add(self, cents: int) -> int:
        self.cents.value += cents
        return self.cents.value

    @workflow
    async def refund(self) -> int:
        await self.add(10)
        return await self.add(await workflow.wait("approval", int, timeout=timedelta(days=3)))


class Service:
    """The tutorial's code, plus a wallet and a subscriber that does not deduplicate."""

    def __init__(self, tickets):
        self.tickets = tickets
        self.is_broken = True
        self.charged, self.printed, self.failed = [], [], set()
        service = self

        class Printer(Grain):
            async def on_receive(self, booking: tickets.Booking) -> None:
                service.fail(booking.card, "dead", GrainError("no paper"))
                service.fail(booking.card, "undelivered", StorageUnavailableError("down"))
                service.printed.append(booking.card)

        self.printer = Printer
        tickets.charge = self.charge
        tickets.redis_url = lambda: None  # `member` passes the databases
        tickets.Topics = partial(Topics, config=TopicsConfig(deliveries_max=2))

    def fail(self, name, broken, error):
        if self.is_broken and name == broken:
            self.failed.add(name)
            raise error

    async def charge(self, booking) -> bool:
        self.fail(booking.card, "unpaid", ConnectionError("no payment provider"))
        self.charged.append(booking.card)
        return True

    def member(self, databases):
        def extended(name, kinds, **options):
            more = [self.printer, Wallet.kind(keep_keys=timedelta(days=1))]
            return Cluster(name, kinds=[*kinds, *more], **{**options, "redis": None, **databases})

        self.tickets.Cluster = extended
        return self.tickets.make_cluster()

    async def book(self, cluster, name):
        concert = cluster.grain(self.tickets.Concert, "mahler", timeout=60, idempotency_key=name)
        return await concert.book(self.tickets.Booking(card=name, seats=1))

    async def until_sold(self, cluster, seats):
        async def is_counted():
            return await cluster.grain(self.tickets.Sales, "all", timeout=60).total() == seats

        await until(is_counted, timeout=60)


@pytest.fixture
def service(monkeypatch):
    tickets = empty_module("tickets")
    monkeypatch.setitem(sys.modules, "tickets", tickets)
    monkeypatch.setenv("DBGRAINS_REDIS", "redis://unused.invalid")  # the tutorial requires it, and `member` replaces it
    exec("\n".join(block.text for block in examples(TUTORIAL)[:-1]), vars(tickets))
    return Service(tickets)


@pytest.fixture
def urls():
    with EmbeddedRedis(skip_quarantine=True) as redis, PostgresServer() as postgres:
        yield {"redis": redis.url, "postgres": postgres.dsn}


async def command(databases, *words):
    options = [word for name, url in databases.items() for word in (f"--{name}", url)]
    code, output, errors = await run(*words, "--cluster", "tickets", "--json", *options)
    assert code == 0, output + errors
    return json.loads(output)


async def retained(cluster, topic, count):
    messages = cluster.messages(topic, start="first")
    async with asyncio.timeout(60):
        return [await anext(messages) for _ in range(count)]


@pytest.mark.parametrize(
    ("before", "after"), [("redis", "postgres"), ("redis", "redis+postgres"), ("postgres", "redis")]
)
async def test_move_loses_and_duplicates_nothing(service, urls, tmp_path, before, after):
    source, target = ({name: urls[name] for name in names.split("+")} for names in (before, after))
    file = str(tmp_path / "tickets.jsonl")
    async with service.member(source) as cluster:
        await cluster.grain(Wallet, "ada", idempotency_key="gift", timeout=60).add(1)
        refund = await cluster.grain(Wallet, "ada").refund.start()
        await cluster.subscribe("bookings", cluster.grain(service.printer, "1"), guarantee="at_least_once")
        for sold, name in enumerate(["done", "dead", "undelivered"], 1):
            await service.book(cluster, name)
            await service.until_sold(cluster, sold)
        await service.book(cluster, "unpaid")
        await until(lambda: service.failed == {"dead", "undelivered", "unpaid"}, timeout=60)
        await until(cluster.runs(Wallet.refund, state="waiting").count, timeout=60)
        await retained(cluster, "dead-letters", 1)
        messages = await retained(cluster, "bookings", 3)

    exported = await command(source, "export", "--out", file)
    imported = await command(target, "import", file)
    service.is_broken = False

    assert (imported["grains"], imported["topics"]) == (exported["grains"], 2)
    async with service.member(target) as cluster:
        await until(lambda: "unpaid" in service.printed, timeout=60)  # without any call
        assert [await service.book(cluster, name) for name in ("done", "new")] == [99, 95]  # a duplicate, a new key
        assert await cluster.grain(Wallet, "ada", idempotency_key="gift").add(1) == 1
        await cluster.workflow(refund.id).signal("approval", 100)
        assert await cluster.workflow(refund.id).result() == 111
        await until(lambda: "new" in service.printed, timeout=60)
        [letter] = [one async for one in read_dead_letters(cluster)]
        assert await redeliver_dead_letter(cluster, letter.position) == ""
        await service.until_sold(cluster, 5)
        assert await retained(cluster, "bookings", 3) == messages
    assert service.charged == ["done", "dead", "undelivered", "unpaid", "new"]
    assert service.printed == ["done", "undelivered", "unpaid", "new", "dead"]
