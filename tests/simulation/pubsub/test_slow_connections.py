"""Healthy subscribers and grains in a process whose connection is slow."""

from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, RemoteConfig, Topics, TopicsConfig, oneway
from dbgrains.testing.simulation import network
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first

pytestmark = pytest.mark.slow

BYTES_PER_S = 125_000


@pytest.fixture(autouse=True)
def slow_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    deliver = network._End.deliver

    def deliver_slowly(end: Any, frame: bytes | None) -> None:
        if end.process.name in ("client", "far") and frame:
            end._last_arrival = max(end._last_arrival, end._link.network.timeline.now) + len(frame) / BYTES_PER_S
        deliver(end, frame)

    monkeypatch.setattr(network._End, "deliver", deliver_slowly)


def publish_over_slow_link(
    topic: str, guarantee: str, sizes: list[int], config: TopicsConfig, *, leaves: bool = False
) -> tuple[list[int], int]:
    """The numbers of the messages that came, and the count of those that were reported as failed."""
    got: list[int] = []

    async def handler(context: Any) -> None:
        got.append(int(context.message))

    async def scenario(simulation: Simulation) -> int:
        await simulation.open_database()
        member, client = await simulation.add_member("a"), await simulation.add_client("client")
        await client.process.run(client.cluster.subscribe(topic, handler, guarantee=guarantee))
        for number, size in enumerate(sizes):
            await member.process.run(member.cluster.publisher().publish(topic, str(number).ljust(size)))
        runtime = member.cluster.pubsub._runtime
        if leaves:
            await simulation.until(lambda: sum(runtime._bytes_in_flight.values()) > sizes[0])
            await member.leave()
        await simulation.sleep(sum(sizes) / BYTES_PER_S + 5)
        assert not runtime._bytes_in_flight
        return runtime.statistics.failed

    stage = Stage(
        config=ClusterConfig(),
        links=RemoteConfig(),
        extensions=lambda _: [Topics(config=config, keep={"kept": timedelta(days=1)})],
    )
    return got, Simulation(stage).run(scenario)


@pytest.mark.parametrize("topic", thorough_after_first(["news", "kept"]))
@pytest.mark.parametrize("guarantee", thorough_after_first(["at_most_once", "at_least_once"]))
@pytest.mark.parametrize("sizes", thorough_after_first([[50_000] * 100, [1_000_000] * 3]), ids=["many", "large"])
def test_no_message_is_lost(topic: str, guarantee: str, sizes: list[int]):
    assert publish_over_slow_link(topic, guarantee, sizes, TopicsConfig()) == (list(range(len(sizes))), 0)


def test_backpressure_prevents_overflow():
    config = TopicsConfig(
        redelivery_bytes_max=2_000_000, subscriber_queue_bytes_max=2_000_000, backlog_bytes_max=300_000
    )

    got, failed = publish_over_slow_link("news", "at_most_once", [100_000] * 100, config)

    assert (got, failed) == (list(range(100)), 0)


def test_shutdown_reports_undelivered_messages(caplog: pytest.LogCaptureFixture):
    got, failed = publish_over_slow_link("news", "at_most_once", [50_000] * 100, TopicsConfig(), leaves=True)

    assert failed >= 100 - len(got) > 0
    assert "topic messages not delivered" in caplog.text


def test_shutdown_reports_undelivered_retained_message():
    assert publish_over_slow_link("kept", "at_most_once", [1_500_000], TopicsConfig(), leaves=True) == ([], 1)


@dataclass(frozen=True)
class Page:
    text: str


@pytest.mark.thorough
def test_large_one_way_calls_are_not_lost():
    got: list[int] = []

    class Archive(Grain):
        @oneway
        async def keep(self, page: Page) -> None:
            got.append(int(page.text))

    class Scanner(Grain):
        async def scan(self) -> None:
            for number in range(100):
                await self.context.grain(Archive, "all").keep(Page(str(number).ljust(50_000)))

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        await simulation.add_member("far")
        near = await simulation.add_member("near")
        await near.process.run(near.cluster.grain(Scanner, "s", timeout=100).scan())
        await simulation.sleep(60)

    kinds = [[Archive], [Scanner]]  # of one member after the other
    Simulation(Stage(kinds=lambda _: kinds.pop(0), config=ClusterConfig(), links=RemoteConfig())).run(scenario)

    assert got == list(range(100))
