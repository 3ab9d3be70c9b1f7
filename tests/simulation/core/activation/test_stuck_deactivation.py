"""If any stage of a deactivation is stuck, the next activation still gets the queued calls."""

import asyncio

import pytest

from dbgrains import (
    ActorFailedError,
    ClusterConfig,
    ClusterKind,
    Grain,
    Props,
    Restarting,
    Started,
    Stopping,
    reentrant,
)
from dbgrains.testing.simulation.simulation import Simulation, Stage


@pytest.mark.parametrize(
    "hanging",
    [
        ["method", "on_stopping"],
        ["on_stopping", "on_stopped"],
        ["child"],
        ["grandchild"],
        ["method", "on_stopping", "child", "grandchild", "on_stopped"],
    ],
    ids=" and ".join,
)
def test_each_stuck_stage_times_out(hanging: list[str]):
    cancelled = []

    async def step(name: str) -> None:
        if name in hanging and name not in cancelled:
            try:
                await asyncio.Event().wait()
            finally:
                cancelled.append(name)

    async def worker(context) -> None:
        if context.message == "child":
            context.send(context.spawn(props), "grandchild")
        await step(context.message)

    props = Props.from_function(worker, messages_only=True)

    class Job(Grain):
        @reentrant
        async def work(self) -> None:
            self.context.send(self.context.spawn(props), "child")
            await step("method")

        async def end(self) -> int:
            self.context.deactivate()
            return self.context.token

        async def token(self) -> int:
            return self.context.token

        async def on_stopping(self) -> None:
            await step("on_stopping")

        async def on_stopped(self) -> None:
            await step("on_stopped")

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("only")
        job = member.cluster.grain(Job, "one", timeout=100)
        work = member.process.spawn(job.work())
        await sim.sleep(1)
        first = await member.process.run(job.end())
        began = sim.now

        assert await member.process.run(job.token()) > first
        assert cancelled == hanging
        assert sim.now - began == pytest.approx(len(hanging) * config.activation_timeout_s, abs=1)
        assert (work.exception() is not None) == ("method" in hanging)

    config = ClusterConfig()
    Simulation(Stage(config=config, kinds=lambda sim: [Job]), seed=1).run(scenario)


def test_child_can_save_after_slow_on_stopping():
    saved = asyncio.Event()

    async def child(context) -> None:
        if isinstance(context.message, Stopping):
            await asyncio.sleep(3)
            saved.set()

    class Job(Grain):
        async def end(self) -> None:
            self.context.spawn(Props.from_function(child))
            self.context.deactivate()

        async def on_stopping(self) -> None:
            await asyncio.sleep(9)

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("only")
        await member.process.run(member.cluster.grain(Job, "one").end())
        await sim.sleep(13)

    Simulation(Stage(config=ClusterConfig(), kinds=lambda sim: [Job]), seed=1).run(scenario)

    assert saved.is_set()


def test_slow_restart_leaves_full_stop_timeout():
    ended = []

    async def receive(context) -> None:
        if context.message == "fail":
            raise ConnectionError
        await asyncio.sleep(0.9 * config.activation_timeout_s)
        ended.append(type(context.message))

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("only")
        with pytest.raises(ActorFailedError):
            await member.process.run(member.cluster.request("one", "job", "fail", timeout=100))
        await sim.sleep(3 * config.activation_timeout_s)

        assert ended == [Started, Restarting, Started, Stopping]

    config = ClusterConfig()
    kind = ClusterKind("job", Props.from_function(receive))
    Simulation(Stage(config=config, kinds=lambda sim: [kind]), seed=1).run(scenario)


@pytest.mark.parametrize("hanging", [Restarting, Started])
def test_stuck_restart_passes_calls_to_successor(hanging: type):
    events = []

    async def receive(context) -> int | None:
        if context.message == "fail":
            events.append("failed")
            raise ConnectionError
        if isinstance(context.message, hanging) and events == ["failed"]:
            events.append("hangs")
            await asyncio.Event().wait()
        return context.token if context.message == "token" else None

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        member = await sim.add_member("only")

        def request(message: str):
            return member.process.run(member.cluster.request("one", "job", message, timeout=100))

        first = await request("token")
        with pytest.raises(ActorFailedError):
            await request("fail")
        began = sim.now

        assert await request("token") > first
        assert sim.now - began == pytest.approx(2 * config.activation_timeout_s, abs=1)

    config = ClusterConfig()
    kind = ClusterKind("job", Props.from_function(receive))
    Simulation(Stage(config=config, kinds=lambda sim: [kind]), seed=1).run(scenario)
