"""Searches during a rolling upgrade from the previous release, on indexes that 0.2.0 built."""

import asyncio
import os
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from dbgrains import RedisIdentityStorage
from dbgrains.state.search import finder
from dbgrains.testing.cluster_fixture import open_storage
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.state.ticket_member import COUNT, Ticket, search, tickets
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.thorough, pytest.mark.timeout(200)]

MODULE = "tests.multiprocess.state.ticket_member"


@pytest.mark.parametrize("database", ["redis", "postgres"])
async def test_searches_work_and_stale_index_is_rebuilt(database, tmp_path, monkeypatch):
    if database == "postgres" and binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    builder, released = (environment_of(unpack(version, tmp_path)) for version in ("0.2.0", PREVIOUS))
    monkeypatch.setattr(finder, "BUILD_WAIT_S", 0.0)  # as if every build were too long to wait for
    async with AsyncExitStack() as stack:
        urls = [(await stack.enter_async_context(EmbeddedRedis())).url]
        if database == "postgres":
            urls.append(stack.enter_context(PostgresServer()).dsn)
        await open_storage(RedisIdentityStorage(urls[0]), "tickets")
        command = [sys.executable, "-m", MODULE, "store", *urls]
        await asyncio.to_thread(subprocess.run, command, env=os.environ | builder, timeout=60, check=True)
        old = await stack.enter_async_context(
            await MemberProcess.start(MODULE, "serve", *urls, environment=released, ready_timeout_s=60)
        )
        client = await stack.enter_async_context(tickets([], *urls))
        newest = client.find(Ticket, Ticket.number >= 0, descending=True)

        await search(client, Ticket)

        new = await stack.enter_async_context(tickets([Ticket], *urls))
        await until(lambda: len(client.members) == len(new.members) == 2, timeout=30)
        for number in range(COUNT, COUNT + 20):
            await client.grain(Ticket, str(number)).fill("closed", number)
            await asyncio.gather(search(new, Ticket), search(client, Ticket))
            assert (await newest.page(1)).items == [client.grain(Ticket, str(number))]
            assert await newest.count() == number + 1
        assert 0 < sum(identity.kind == "ticket" for identity in new.activations()) < 20
        assert "search failed" not in old.output

        await old.terminate()
        await until(lambda: len(client.members) == len(new.members) == 1, timeout=30)
        monkeypatch.undo()
        assert await client.find(Ticket, Ticket.status == "pending").count() == COUNT
        assert await client.find(Ticket, Ticket.status == "open").count() == 0
