"""Many concurrent jobs on real databases."""

import asyncio
from contextlib import AsyncExitStack
from datetime import timedelta

import pytest

from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.workflows.campaign import shop
from tests.multiprocess.workflows.workflow_orders import Account

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]


async def test_many_jobs_are_stored_concurrently(store):
    async with AsyncExitStack() as stack:
        redis = await stack.enter_async_context(EmbeddedRedis())
        postgres = stack.enter_context(PostgresServer()).dsn if store == "postgres" else ""
        member = await stack.enter_async_context(shop(redis.url, postgres))
        client = await stack.enter_async_context(shop(redis.url, client=True))

        for cluster in (member, client):
            orders = [cluster.grain(Account, str(number % 1500)) for number in range(2000)]
            options = cluster.outbox.options(key="nightly")
            jobs = await asyncio.gather(*(options.call_later(timedelta(hours=1), one.add, 1) for one in orders))

            assert len(set(jobs)) == 1500
            assert await cluster.outbox.status(jobs[0]) == "pending"
