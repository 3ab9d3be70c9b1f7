"""Options have the same types everywhere: timeouts, database URLs, and the options of kinds."""

import asyncio
import inspect
from datetime import timedelta
from functools import partial

import pytest
from pydantic import PostgresDsn, RedisDsn

from dbgrains import Cluster, ClusterKind, ConfigError, Grain, GrainError, RequestTimeoutError, workflow
from dbgrains.config.checks import check_url, described
from dbgrains.core.grains.kind import ActivationOptions, GrainKind, GrainOptions

SHORT = timedelta(milliseconds=20)
LONG = timedelta(minutes=1)


class Desk(Grain):
    async def on_receive(self, message: object) -> None:
        await asyncio.Event().wait()

    async def slow(self) -> None:
        await asyncio.Event().wait()

    async def relay(self) -> None:
        await self.context.cluster.request("other", "desk", "hello", timeout=SHORT)

    @workflow
    async def approve(self) -> None:
        await workflow.wait("approval", timeout=600)


@pytest.fixture
async def cluster():
    async with Cluster("office", kinds=[Desk.kind(turn_timeout_s=1)]) as cluster:
        yield cluster


@pytest.mark.slow
async def test_calls_time_out_after_timedelta(cluster):
    with pytest.raises(RequestTimeoutError):
        await cluster.grain(Desk, "a", timeout=SHORT).slow()
    with pytest.raises(GrainError, match="TimeoutError"):
        await cluster.grain(Desk, "b").relay()
    with pytest.raises(RequestTimeoutError):
        await cluster.system.root.request_async(await cluster.get("c", "desk", timeout=LONG), "hello", timeout=SHORT)
    assert await cluster.request_or_none("d", "desk", "hello", timeout=SHORT) is None


async def test_topics_take_timedelta(cluster):
    received = asyncio.Queue()

    async def handler(context):
        received.put_nowait(context.message)

    await cluster.subscribe("news", handler, timeout=LONG)
    await cluster.publisher().publish("news", "hello", timeout=LONG)

    assert await received.get() == "hello"


async def test_workflow_waits_for_seconds(cluster):
    run = await cluster.grain(Desk, "a").approve.start()

    await cluster.reminders.pass_time(timedelta(minutes=5))
    assert (await run.status()).state == "waiting"

    await cluster.reminders.pass_time(timedelta(minutes=6))
    assert (await run.status()).state == "failed"


@pytest.mark.parametrize("timeout", [0, -1, True, "5", float("nan"), float("inf"), timedelta(0)])
async def test_invalid_timeouts_are_rejected_alike(cluster, timeout):
    for function in (partial(cluster.grain, Desk, "a"), cluster.outbox.options, workflow.options):
        function(timeout=1.5)
        with pytest.raises(ConfigError, match="timeout"):
            function(timeout=timeout)


@pytest.mark.parametrize(
    ("name", "cls", "url"),
    [
        ("postgres", PostgresDsn, "postgresql+psycopg://ada:p%40ss@localhost:5432/shop"),
        ("redis", RedisDsn, "redis://:p%40ss@localhost:6379/1"),
    ],
)
def test_pydantic_urls(name, cls, url):
    Cluster("shop", **{name: cls(url)})  # not started, so it does not connect

    assert check_url(name, cls(url)) == url


@pytest.mark.parametrize(
    "options",
    [{"postgres": {"password": "s3cret"}}, {"redis": b"redis://:s3cret@db"}, {"lookup": "redis://:s3cret@db"}],
)
def test_errors_omit_passwords(options):
    with pytest.raises(ConfigError) as raised:
        Cluster("shop", **options)

    assert "s3cret" not in str(raised.value)


def test_unnamed_descriptor_is_described():
    class Blocking:  # as `partial` is
        def __get__(self, instance, owner): ...

    assert "test_options" in described(Blocking())


def test_every_kind_option_is_typed():
    def keywords(cls):
        return set(inspect.getfullargspec(cls).kwonlyargs) - {"base", "provider", "tracebacks"}

    assert ActivationOptions.__optional_keys__ == keywords(ClusterKind)
    assert GrainOptions.__optional_keys__ == keywords(ClusterKind) | keywords(GrainKind)
