"""The suites of subscriber stores and message logs on PostgreSQL."""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Iterator
from contextlib import nullcontext

import pytest

from dbgrains.backends.postgres.topics import MEASURE_BATCH, PostgresSubscriberStore
from dbgrains.errors import StorageUnavailableError
from dbgrains.pubsub.message_log import StoredBatch
from dbgrains.pubsub.rules import Position
from dbgrains.testing.conformance.message_log import MessageLogSuite
from dbgrains.testing.conformance.subscriber_store import MakeStore, SubscriberStoreSuite
from dbgrains.testing.postgres_server import PostgresServer, binaries

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")


@pytest.fixture(scope="module")
def server() -> Iterator[PostgresServer]:
    with PostgresServer() as server:
        yield server


@pytest.fixture(scope="module")
def make_store(server: PostgresServer) -> MakeStore:
    return lambda: PostgresSubscriberStore(server.dsn, timeout_s=20.0)


class TestSubscribers(SubscriberStoreSuite): ...


class TestMessages(MessageLogSuite): ...


async def test_a_write_without_an_answer_may_have_taken_effect(server: PostgresServer):
    store = PostgresSubscriberStore(server.dsn, timeout_s=0.5)
    await store.start("unsure")
    try:
        opened = await store.open("orders")
        async with store.pool.connection() as other, other.transaction():
            await other.execute("LOCK TABLE dbgrains_messages IN EXCLUSIVE MODE")
            with pytest.raises(StorageUnavailableError) as caught:
                await store.log.append("orders", opened.epoch, StoredBatch(Position(1, 1), 1, 1, b"tea"), 60.0)
    finally:
        await store.stop()

    assert caught.value.was_sent


@pytest.mark.parametrize("in_transaction", [False, True])
async def test_a_connection_that_falls_silent_is_replaced(server: PostgresServer, in_transaction: bool):
    store = PostgresSubscriberStore(server.dsn, timeout_s=0.5, connections=1)
    await store.start("silent")
    async with store.pool.connection() as connection:
        backend = connection.get_server_pid()

    async def ask_in_vain() -> None:
        async with store.pool.connection() as connection, connection.transaction() if in_transaction else nullcontext():
            os.kill(backend, signal.SIGSTOP)
            await connection.fetchval("SELECT 1")

    try:
        with pytest.raises(StorageUnavailableError):
            await asyncio.wait_for(ask_in_vain(), 20)

        assert await store.log.look("orders") is None
    finally:
        os.kill(backend, signal.SIGCONT)
        await store.stop()


async def test_a_long_log_is_trimmed_to_its_size_also_after_others_have_changed_it(server: PostgresServer):
    store = PostgresSubscriberStore(server.dsn, timeout_s=20.0)
    await store.start("long")
    count = 2 * MEASURE_BATCH + 500

    async def run(statement: str) -> None:
        async with store.pool.connection() as connection:
            await connection.execute(statement)

    async def add(first: int, last: int, data: str) -> None:
        rows = f"SELECT 'long', 'orders', 1, n, 1, 5, '{data}' FROM generate_series({first}, {last}) AS n"
        await run(f"INSERT INTO dbgrains_messages {rows}")

    async def trimmed_to(bytes_max: int) -> tuple[int, int]:
        while await store.log.trim("orders", epoch, 0, bytes_max):
            pass
        summary = await store.log.look("orders")
        return summary.first, summary.size_bytes

    try:
        epoch = (await store.open("orders")).epoch
        await add(1, count, "ab")
        await add(count + 1, count + 100, "x" * 100)
        whole = 2 * count + 10_000

        assert (await store.log.look("orders")).size_bytes == 2 * (count + 100)  # estimated from the oldest rows
        assert await trimmed_to(whole) == (1, whole)
        assert await trimmed_to(whole - 2_999) == (1_501, whole - 3_000)

        await run(f"DELETE FROM dbgrains_messages WHERE cluster = 'long' AND sequence > {count}")  # lost writes
        await add(count + 101, count + 101, "ab")
        assert await trimmed_to(whole - 10_000) == (1_501, whole - 12_998)

        await add(1, 1_500, "ab")  # a lost trim
        assert await trimmed_to(whole - 10_000) == (2, whole - 10_000)
    finally:
        await store.stop()
