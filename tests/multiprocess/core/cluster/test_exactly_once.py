"""Keyed calls, jobs, reminders, workflows and topics apply a transaction once, with each choice of databases."""

import asyncio
import json
from contextlib import ExitStack, aclosing
from functools import partial

import pytest

from dbgrains import StorageUnavailableError
from dbgrains.model.identity import TOPIC_KIND, key_form
from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.core.cluster import stalled_member
from tests.multiprocess.core.cluster.stalled_member import ACCOUNTS, PATIENCE_S, STAGES, Account, bank, credit_with_key
from tests.multiprocess.support.databases import server_url
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]


@pytest.fixture(params=["redis", "postgres", "redis+postgres"])
def databases(request):
    with ExitStack() as servers:
        yield {name: servers.enter_context(server_url(name)) for name in request.param.split("+")}


async def is_done(cluster, job):
    return await cluster.outbox.status(job) is None


async def first_messages(cluster, topic, count):
    async with aclosing(cluster.messages(topic, start="first")) as messages:
        return [(await anext(messages)).value for _ in range(count)]


async def finish_credits(cluster, jobs, runs):
    """Retry the keyed calls, and wait until the other sources have redelivered their credits."""
    for stage, job, run in zip(STAGES, jobs, runs, strict=True):
        await credit_with_key(cluster, stage)
        await until(partial(is_done, cluster, job), PATIENCE_S)
        await until(cluster.grain(Account, f"reminder-{stage}").read, PATIENCE_S)
        await cluster.workflow(run).result()
        await cluster.publisher().publish(stage, "last", wait_for="delivered", timeout=PATIENCE_S)


@pytest.mark.parametrize("fault", ["kill", "pause"])
async def test_takeover_applies_each_transaction_once(databases, fault):
    """A paused member resumes after the takeover, in the middle of its transactions."""
    async with await MemberProcess.start(
        stalled_member.__name__, json.dumps(databases), ready_timeout_s=PATIENCE_S
    ) as old:
        getattr(old, fault)()
        async with bank(databases) as successor:
            await finish_credits(successor, old.announcement["jobs"], old.announcement["runs"])
            old.resume()
            await old.wait(PATIENCE_S)

    async with bank(databases) as restarted:
        stored = {name: await restarted.grain(Account, name).read() for name in ACCOUNTS}
    assert {name: len(credits) for name, credits in stored.items()} == dict.fromkeys(ACCOUNTS, 1)
    for name, [token] in stored.items():
        old_token = old.announcement["tokens"][name]
        assert token == old_token if name.endswith("-committed") else token > old_token, name


async def test_interrupted_publish_is_not_repeated(databases, monkeypatch):
    """The first member publishes the message, but cannot delete its job."""

    async def unavailable(*_):
        raise StorageUnavailableError("the database is down")

    async def has_no_job(cluster):
        return not await cluster.reminders.store.of_grain(key_form(TOPIC_KIND, "news"))

    async with bank(databases) as first:
        monkeypatch.setattr(first.reminders.store, "change", unavailable)
        await first.outbox.publish("news", "once")
        await first_messages(first, "news", 1)
        assert not await has_no_job(first)

    async with bank(databases) as second:
        await until(partial(has_no_job, second), PATIENCE_S)
        await second.publisher().publish("news", "last")

        assert await first_messages(second, "news", 2) == ["once", "last"]


async def test_synced_redis_survives_crash():
    with EmbeddedRedis(persistent=True, skip_quarantine=True, options={"appendfsync": "always"}) as redis:
        async with bank({"redis": redis.url}) as cluster:
            await credit_with_key(cluster, "committed")
            [token] = await cluster.grain(Account, "key-committed").read()
            await asyncio.to_thread(redis.restart, crash=True)

        async with bank({"redis": redis.url}) as cluster:
            await credit_with_key(cluster, "committed")

            assert await cluster.grain(Account, "key-committed").read() == [token]
