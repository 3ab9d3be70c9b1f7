"""`find` in a PostgreSQL database that is large, or that other kinds share."""

import random

import asyncpg
import pytest

from dbgrains import Cluster, Grain, GrainError, PostgresStateStore, State, StateError
from dbgrains.backends.postgres.indexes import PostgresIndexes
from dbgrains.testing.postgres_server import PostgresServer, binaries

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")]

COLLATIONS = {"bytewise": "LOCALE 'C'", "linguistic": "LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'en-US'"}


class UnindexedOrder(Grain, kind="order", transactional=False):
    number = State(int, default=0)

    async def be(self, number: int) -> None:
        await self.number.save(number)


class Order(Grain, transactional=False):
    number = State(int, default=0, index=True)


@pytest.mark.parametrize("collation", COLLATIONS)
async def test_index_builds_among_kinds_and_survives_restart(collation, monkeypatch):
    with PostgresServer() as server:
        admin = await asyncpg.connect(server.dsn)
        if collation == "linguistic" and admin.get_server_version().major < 15:
            await admin.close()
            pytest.skip("ICU databases need PostgreSQL 15")
        await admin.execute(f"CREATE DATABASE shop TEMPLATE template0 ENCODING 'UTF8' {COLLATIONS[collation]}")
        await admin.close()
        dsn = server.dsn.replace("/postgres?", "/shop?")

        def member(cls: type[Grain]) -> Cluster:
            return Cluster("shop", kinds=[cls], extensions=[PostgresStateStore(dsn, timeout_s=30)])

        async with member(UnindexedOrder) as cluster:
            for number, name in enumerate(["-", "0", "a", "Z", "~"]):
                await cluster.grain(UnindexedOrder, name).be(number)
        database = await asyncpg.connect(dsn)
        try:
            await database.execute(
                "INSERT INTO dbgrains_grains SELECT 'shop', kind || '/' || n, 1, 1, '' "
                "FROM unnest(ARRAY['cart', 'Order', 'order-line', 'orders']) AS kind, generate_series(1, 6000) AS n"
            )
            async with member(Order) as cluster:
                page = await cluster.find(Order, Order.number >= 0, descending=True).page(10)
                assert [order.cluster_identity.identity for order in page.items] == ["~", "Z", "a", "0", "-"]
            await database.execute(
                "INSERT INTO dbgrains_index_entries SELECT cluster, grain || n, name, entry || n::text::bytea "
                "FROM dbgrains_index_entries, generate_series(1, 21000) AS n"
            )
        finally:
            await database.close()

        async def scan_again(*_):
            raise AssertionError("the index is complete, so it needs no second scan")

        monkeypatch.setattr(PostgresIndexes, "not_indexed", scan_again)
        async with member(Order) as cluster:
            assert await cluster.find(Order, Order.number >= 0).count() == 105_005


class UnindexedPage(Grain, kind="page", transactional=False):
    title = State(str, default="")

    async def rename(self, title: str) -> None:
        await self.title.save(title)

    async def read(self) -> str:
        return self.title.value


class Page(UnindexedPage, kind="page"):
    title = State(str, default="", index=True)


async def test_oversized_index_entry_is_explained_and_loses_nothing(seed):
    rng = random.Random(seed)
    identity, title = ("".join(chr(rng.randrange(0x4E00, 0x9FFF)) for _ in range(341)) for _ in range(2))
    with PostgresServer() as server:

        def member(cls: type[Grain]) -> Cluster:
            return Cluster("shop", kinds=[cls], extensions=[PostgresStateStore(server.dsn, timeout_s=30)])

        async with member(UnindexedPage) as cluster:
            await cluster.grain(UnindexedPage, identity).rename(title)

        async with member(Page) as cluster:
            page = cluster.grain(Page, identity)
            with pytest.raises(StateError, match=f"{identity[:20]}.* cannot be indexed: .*identity is too long"):
                await cluster.find(Page, Page.title >= "").count()

            await page.rename("short")
            with pytest.raises(GrainError, match=r"(?s)identity is too long.*nothing written"):
                await page.rename(title)

            assert await page.read() == "short"
            assert await cluster.find(Page, Page.title == "short").count() == 1
