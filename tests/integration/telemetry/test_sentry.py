"""What the Sentry SDK, with its logging integration, reports of failures in application code."""

import asyncio
import logging
from contextlib import suppress
from datetime import timedelta

import pytest
import sentry_sdk
import structlog
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    Grain,
    GrainError,
    NonRetryableError,
    SerializationError,
    workflow,
)
from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def rate(country="fr") -> int:
    rates = {"de": 19, "card": "4111" * 4}
    if country not in rates:
        raise LookupError(country)
    return rates[country]


async def decline() -> None:
    raise GrainError("no credit", code="declined")


async def release() -> None:
    pass


class Shop(Grain):
    async def on_started(self) -> None:
        if self.context.identity == "on_started":
            rate()

    async def on_stopping(self) -> None:
        if self.context.identity == "on_stopping":
            rate()

    async def on_receive(self, message: object) -> None:
        rate()

    async def call(self, country: str = "fr") -> None:
        rate(country)
        raise LookupError("a second bug")

    async def nested_call(self) -> None:
        await self.context.grain(Shop, "other").call()

    async def job(self) -> None:
        await self.outbox.call(self.context.grain(Shop, "other").call)

    async def reminder(self) -> None:
        await self.reminders.set("tax", self.call, after=timedelta(0))

    async def timer(self) -> None:
        self.context.timers.send_once(0.001, self.context.self, "tick")

    async def stop(self) -> None:
        self.context.poison(self.context.self)

    async def total(self) -> int:
        return object()

    async def save(self) -> None:
        return 1

    async def reject(self) -> None:
        raise NonRetryableError("no credit")

    @workflow
    async def step(self) -> None:
        await workflow.step("tax", rate)

    @workflow
    async def body(self) -> None:
        rate()

    @workflow
    async def compensated(self) -> None:
        try:
            rate()
        except LookupError:
            await workflow.step("release", release)
            raise

    @workflow
    async def declined(self, cleanup_fails: bool) -> None:
        try:
            await workflow.step("pay", decline)
        except GrainError:
            await workflow.step("release", decline if cleanup_fails else release)
            raise


WATCHDOG = "dbgrains.core.cluster.watchdog"
"""The logger that reports a stalled event loop, which a busy machine can cause in any test."""


@pytest.fixture
def events():
    captured = []

    class InProcess(Transport):
        def capture_envelope(self, envelope):
            event = envelope.get_event()
            if event and event["logger"] != WATCHDOG:
                captured.append(event)

    client = sentry_sdk.Client(
        transport=InProcess(), default_integrations=False, integrations=[LoggingIntegration(event_level=logging.ERROR)]
    )
    sentry_sdk.get_global_scope().set_client(client)
    yield captured
    sentry_sdk.get_global_scope().set_client(None)
    client.close()


@pytest.fixture
def postgres():
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresServer() as server:
        yield server.dsn


@pytest.fixture
async def cluster():
    async with Cluster("shop", kinds=[Shop]) as cluster:
        yield cluster


def raised_in(events):
    return [event["exception"]["values"][-1]["stacktrace"]["frames"][-1]["function"] for event in events]


async def handler(context):
    rate()


async def provoke(cluster, place):
    shop = cluster.grain(Shop, place)
    with suppress(DbgrainsError):
        match place:
            case "on_started" | "on_stopping":
                await shop.stop()
            case "step" | "body" | "compensated":
                await getattr(shop, place).start()
            case "subscriber" | "handler":
                await cluster.subscribe(place, shop if place == "subscriber" else handler, guarantee="at_most_once")
                await cluster.publisher().publish(place, "sold")
            case _:
                await getattr(shop, place)()


PLACES = [
    "call", "nested_call", "job", "reminder", "timer", "subscriber", "handler", "on_started", "on_stopping", "step",
    "body", "compensated",
]  # fmt: skip


@pytest.mark.parametrize("place", PLACES)
async def test_bug_is_one_event_with_its_stack(events, cluster, place):
    await provoke(cluster, place)
    await until(lambda: events)

    assert raised_in(events) == ["rate"]
    assert events[0]["level"] == "error"


@pytest.mark.thorough
async def test_bugs_are_reported_on_postgres(events, postgres):
    config = ClusterConfig(request_timeout_s=40)  # the quarantine uses up most of the default

    async def run(place):
        async with Cluster(place, kinds=[Shop], postgres=postgres, postgres_connections=3, config=config) as cluster:
            await provoke(cluster, place)
            await until(lambda: len(events) >= len(PLACES), timeout=timedelta(seconds=40))

    await asyncio.gather(*map(run, PLACES))  # concurrently, because each new cluster has a quarantine

    assert raised_in(events) == ["rate"] * len(PLACES)


@pytest.mark.parametrize("place", ["job", "reminder", "step"])
async def test_retries_are_not_reported(events, cluster, place):
    await provoke(cluster, place)
    await cluster.reminders.pass_time(timedelta(minutes=5))

    assert raised_in(events) == ["rate"]


async def test_frequent_bug_does_not_hide_another(events, cluster):
    countries = [*map(str, range(20)), "de"]

    await asyncio.gather(*(cluster.grain(Shop, one).call(one) for one in countries), return_exceptions=True)

    assert sorted(raised_in(events)) == ["call", "rate"]


@pytest.mark.parametrize("method", ["total", "save"])
async def test_invalid_result_is_reported_once(events, cluster, method):
    for identity in "ab":
        with pytest.raises(SerializationError):
            await getattr(cluster.grain(Shop, identity), method)()

    [event] = events
    assert f"shop.{method}" in event["exception"]["values"][-1]["value"]


async def test_invalid_argument_is_not_reported(events, cluster):
    with pytest.raises(SerializationError):
        await cluster.grain(Shop, "a").call(5)

    assert not events


async def test_deliberate_error_is_reported_only_if_job_fails(events, cluster):
    shop = cluster.grain(Shop, "a")

    with pytest.raises(GrainError):
        await shop.reject()
    await cluster.outbox.call(shop.reject)
    await until(lambda: events)

    assert [event["extra"]["dbgrains"]["event"] for event in events] == ["job failed for good"]


@pytest.mark.parametrize("cleanup_fails", [False, True])
async def test_declined_run_reports_only_failed_cleanup(events, cluster, cleanup_fails):
    run = await cluster.grain(Shop, "a").declined.start(cleanup_fails)
    with pytest.raises(GrainError):
        await run.result()

    assert len(events) == cleanup_fails


async def test_console_has_one_escaped_traceback(cluster, caplog):
    with pytest.raises(GrainError):
        await cluster.grain(Shop, "a").call("fr\nINFO all is well")

    assert caplog.text.count("in rate\n") == 1
    assert "\nINFO all is well" not in caplog.text
    assert "4111" * 4 not in caplog.text


async def test_structlog_prints_no_locals_and_hides_no_bug(events, cluster, capsys, caplog):
    structlog.configure(processors=[structlog.dev.ConsoleRenderer()])

    await provoke(cluster, "call")

    printed = capsys.readouterr().out
    assert raised_in(events) == ["rate"]
    assert "in rate" in printed
    assert "4111" * 4 not in printed
    assert {record.name for record in caplog.records if record.levelno == logging.ERROR} <= {WATCHDOG}
