"""A duration means the same as a number of seconds and as a timedelta."""

import asyncio
import math
import time
from dataclasses import dataclass, fields, replace
from datetime import timedelta
from typing import get_type_hints

import pytest
from pydantic import TypeAdapter

from dbgrains import (
    Cluster,
    ClusterConfig,
    ConfigError,
    ExponentialBackoff,
    Grain,
    GrainError,
    LeaseConfig,
    OneForOne,
    Props,
    PublishingErrorDecision,
    ReceiveTimeout,
    RedisReminderStore,
    RedisSubscriberStore,
    Reminders,
    SeedProvider,
    Started,
    SyncCluster,
    Topics,
    config,
    workflow,
)
from dbgrains.asgi import cluster_lifespan, dashboard
from dbgrains.testing import Stage, Storm, virtual_clock

MINUTE = timedelta(minutes=1)

SETTINGS = [
    pytest.param(getattr(config, name), field.name, field.default or 2.0, id=f"{name}.{field.name}")
    for name in config.__all__
    if name.endswith("Config")
    for field in fields(getattr(config, name))
    if field.name.endswith("_s") and not field.name.endswith("_per_s")
]

OPTIONS = {
    "idle_timeout_s": lambda duration: Bell.kind(idle_timeout_s=duration),
    "turn_timeout_s": lambda duration: Bell.kind(turn_timeout_s=duration),
    "forget_after": lambda duration: Bell.kind(forget_after=duration),
    "keep_keys": lambda duration: Bell.kind(keep_keys=duration),
    "request_timeout_s": lambda duration: ClusterConfig(request_timeout_s=duration),
    "call_timeout_s": lambda duration: Reminders(call_timeout_s=duration),
    "topic keep": lambda duration: Topics(keep={"orders": duration}),
    "workflow keep": lambda duration: workflow(keep=duration),
    "keep_failed": lambda duration: workflow(keep_failed=duration),
    "window_s": lambda duration: OneForOne(window_s=duration),
    "backoff": lambda duration: ExponentialBackoff(first_s=duration, max_s=duration, reset_after_s=duration),
    "retry_batch_after": PublishingErrorDecision.retry_batch_after,
    "poll_interval_s": lambda duration: SeedProvider("localhost:1", poll_interval_s=duration),
    "reminder store": lambda duration: RedisReminderStore("redis://localhost", timeout_s=duration),
    "subscriber store": lambda duration: RedisSubscriberStore("redis://localhost", timeout_s=duration),
    "lame_duck_s": lambda duration: cluster_lifespan(lambda: Cluster("shop"), lame_duck_s=duration),
    "dashboard": lambda duration: dashboard(timeout_s=duration),
}


class Bell(Grain):
    rings = 0

    async def ring(self) -> None:
        self.rings += 1

    async def count(self) -> int:
        return self.rings

    async def ring_after(self, seconds: float) -> None:
        await self.reminders.set("ring", self.ring, after=seconds)

    async def ring_every(self, seconds: float) -> None:
        await self.reminders.set("ring", self.ring, every=seconds)

    async def ring_hourly(self) -> None:
        await self.reminders.set("ring", self.ring, every=timedelta(hours=1))

    @workflow(keep=3600)
    async def chime(self) -> None: ...


@pytest.mark.parametrize(("cls", "name", "seconds"), SETTINGS)
def test_setting_holds_seconds(cls: type, name: str, seconds: float):
    settings = replace(cls(), **{name: timedelta(seconds=seconds)})

    assert type(getattr(settings, name)) is float
    assert settings == cls(**{name: seconds})
    assert get_type_hints(cls)[name] in (float, float | None)


def test_subclass_of_settings_keeps_its_own_timedeltas():
    @dataclass(frozen=True, kw_only=True)
    class ShopConfig(ClusterConfig):
        checkout_s: timedelta = MINUTE

    settings = ShopConfig(request_timeout_s=MINUTE)

    assert (settings.request_timeout_s, settings.checkout_s) == (60, MINUTE)


def test_pydantic_reads_settings_from_strings():
    assert TypeAdapter(LeaseConfig).validate_python({"ttl_s": "6"}) == LeaseConfig(ttl_s=6)


def test_rate_is_not_a_duration():
    with pytest.raises(ConfigError, match="balance_per_s"):
        ClusterConfig(balance_per_s=MINUTE)


@pytest.mark.parametrize("option", OPTIONS)
def test_option_takes_only_durations(option: str):
    for duration in (60, 1.5, MINUTE):
        OPTIONS[option](duration)

    for wrong in (True, math.nan, "60", -1, -MINUTE):
        with pytest.raises(ConfigError):
            OPTIONS[option](wrong)


@pytest.mark.parametrize("minute", [60, MINUTE])
def test_attributes_have_one_type(minute: float | timedelta):
    kind = Bell.kind(idle_timeout_s=minute, forget_after=minute, keep_keys=minute)
    storm = Storm(stage=Stage(kinds=lambda _: []), load=lambda *_: (), every_s=(1, minute), storm_s=minute)

    assert (kind.idle_timeout_s, kind.forget_after, kind.keep_keys) == (60, MINUTE, MINUTE)
    assert (storm.every_s, storm.storm_s) == ((1, 60), 60)


@pytest.mark.parametrize("how", ["job", "ring_after", "ring_every"])
async def test_number_is_seconds_from_now(how: str):
    async with Cluster("shop", kinds=[Bell]) as cluster:
        bell = cluster.grain(Bell, "a")
        await (cluster.outbox.call_later(3600, bell.ring) if how == "job" else getattr(bell, how)(3600))

        await cluster.reminders.pass_time(3000)
        before = await bell.count()
        await cluster.reminders.pass_time(700)

        assert (before, await bell.count()) == (0, 1)


def test_blocking_outbox_takes_seconds():
    with SyncCluster("shop", kinds=[Bell]) as cluster:
        bell = cluster.grain(Bell, "a")
        cluster.outbox.options(timeout=60).call_later(3600, bell.ring)

        cluster.pass_time(3700)

        assert bell.count() == 1


async def test_other_form_does_not_restart_a_schedule():
    async with Cluster("shop", kinds=[Bell]) as cluster:
        bell = cluster.grain(Bell, "a")
        await bell.ring_hourly()
        await cluster.pass_time(3000)

        await bell.ring_every(3600)
        await cluster.pass_time(700)

        assert await bell.count() == 1


async def test_run_is_retained_for_seconds():
    async with Cluster("shop", kinds=[Bell]) as cluster:
        run = await cluster.grain(Bell, "a").chime.start()
        await run.result()

        await cluster.pass_time(3000)
        before = await run.status()
        await cluster.pass_time(3000)

        assert before.state == "done"
        with pytest.raises(GrainError, match="was deleted"):
            await run.status()


@pytest.mark.parametrize("per_second", [1, 1000])
async def test_timestamp_is_not_a_delay(per_second: int):
    timestamp = time.time() * per_second

    async with Cluster("shop", kinds=[Bell]) as cluster:
        bell = cluster.grain(Bell, "a")
        with pytest.raises(ConfigError, match=r"delay is .* looks like a Unix timestamp"):
            await cluster.outbox.call_later(timestamp, bell.ring)
        with pytest.raises(GrainError, match=r"after is .* looks like a Unix timestamp"):
            await bell.ring_after(timestamp)


async def test_decades_are_valid_as_a_timedelta_or_a_retention():
    decades = timedelta(days=60 * 365)

    workflow(keep=decades.total_seconds())
    async with Cluster("shop", kinds=[Bell]) as cluster:
        await cluster.outbox.call_later(decades, cluster.grain(Bell, "a").ring)


@pytest.mark.parametrize("wrong", [True, math.nan, math.inf, -1, "60"])
async def test_invalid_delay_is_rejected(wrong: object):
    async with Cluster("shop", kinds=[Bell]) as cluster:
        with pytest.raises(ConfigError, match="delay is"):
            await cluster.outbox.call_later(wrong, cluster.grain(Bell, "a").ring)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("start", "expected"),
    [
        (lambda context: context.timers.send_once(MINUTE, context.self, "tick"), [60]),
        (lambda context: context.timers.send_repeatedly(MINUTE, context.self, "tick"), [60, 120]),
        (lambda context: context.timers.request_repeatedly(MINUTE, context.self, "tick", delay_s=MINUTE / 2), [30, 90]),
        (lambda context: context.set_receive_timeout(MINUTE), [60, 120]),
    ],
)
def test_timers_take_timedeltas(start, expected: list[int]):
    times = []

    async def receive(context) -> None:
        if isinstance(context.message, Started):
            start(context)
        elif isinstance(context.message, str | ReceiveTimeout):
            times.append(round(asyncio.get_running_loop().time()))

    async def scenario() -> None:
        async with Cluster("shop") as cluster:
            cluster.system.root.spawn(Props.from_function(receive))
            await asyncio.sleep(130)

    virtual_clock.run(scenario())

    assert times == expected
