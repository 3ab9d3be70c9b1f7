"""Dropping an empty idempotency cache changes no outcome."""

import asyncio

import pytest

from dbgrains import ClusterConfig, Grain, Outcome, RemoteConfig
from dbgrains.errors import RequestError
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.simulation import on_memory_database, start_with_client


def test_retry_after_the_cache_has_expired_does_not_run(seed):
    ran = []

    class Mailer(Grain):
        async def send(self) -> None:
            ran.append("send")

    async def scenario(simulation):
        client = await start_with_client(simulation, ["a"], client="c")
        await client.process.run(client.cluster.get("ada", "mailer"))
        simulation.network.block("a", "c")
        sending = client.spawn(client.cluster.grain(Mailer, "ada", idempotency_key="k", timeout=30).send())
        await simulation.sleep(2)  # the reply is lost, its key expires, and the empty cache is dropped
        simulation.network.break_streams("c")
        simulation.network.unblock("a", "c")
        await simulation.until(sending.done)
        with pytest.raises(RequestError, match="was not run again") as raised:
            sending.result()
        assert raised.value.outcome is Outcome.MAY_HAVE_RUN

    stage = Stage(kinds=lambda _: [Mailer], config=ClusterConfig(idempotency_ttl_s=0.2), links=RemoteConfig())
    Simulation(stage, seed=seed).run(scenario)

    assert ran == ["send"]


def test_cache_that_fills_again_is_kept():
    ran = []

    class Mailer(Grain):
        async def send(self, seconds: float) -> None:
            ran.append(seconds)
            await asyncio.sleep(seconds)

    async def scenario(cluster, _):
        await cluster.grain(Mailer, "ada", idempotency_key="first").send(0)
        await asyncio.sleep(ClusterConfig().idempotency_ttl_s + 0.5)  # it is empty now, but not dropped yet
        second = cluster.grain(Mailer, "ada", idempotency_key="second")
        await second.send(3)
        await second.send(3)

    on_memory_database(scenario, Mailer)

    assert ran == [0, 3]
