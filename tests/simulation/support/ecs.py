"""Amazon ECS in virtual time, with responses that are some seconds old."""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping
from dataclasses import replace
from pathlib import Path

import pytest

from dbgrains import EcsProvider, LeaseConfig
from dbgrains.backends.discovery.ecs_api import Ecs
from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation, simulated_config
from dbgrains.testing.simulation.timeline import SimulatedProcess, Timeline
from tests.simulation.support.scenarios import ACT, KIND, STAGE
from tests.support.fake_ecs import Metadata, no_amazon


class LateEcs:
    """Shows tags some time after they were written. Tasks get `delays_s` in the order of their start."""

    def __init__(self, timeline: Timeline) -> None:
        self.is_cut_off = lambda process: False
        self.timeline = timeline
        self.delays_s: list[float] = []
        self.shown: dict[str, dict[str, str]] = {}
        self.missed: set[tuple[str, str]] = set()
        """Pairs of tasks: the first one never looks while the second one is shown."""
        self.looks = 0
        self.stopping: set[str] = set()
        """Tasks that ECS has decided to stop. Their processes go on, as they do while a load balancer drains."""

    def stop(self, arn: str, *, deletes_tags: bool = False) -> None:
        """Amazon documents that the tags of a stopped task are deleted, but not when."""
        self.stopping.add(arn)
        if deletes_tags:
            self.shown[arn].clear()

    def provider(self, process: SimulatedProcess) -> EcsProvider:
        return EcsProvider()

    async def open(self, metadata: object) -> Task:
        return Task(self, f"task-{len(self.shown)}", self.delays_s.pop(0))


class Task:
    def __init__(self, ecs: LateEcs, arn: str, delay_s: float) -> None:
        self.ecs, self.task_arn, self.delay_s = ecs, arn, delay_s
        ecs.shown[arn] = {}

    async def tag(self, tags: Mapping[str, str]) -> None:
        self.ecs.timeline.after(self.delay_s, lambda: self.ecs.shown[self.task_arn].update(tags))

    async def untag(self, tags: Mapping[str, str]) -> None:
        self.ecs.timeline.after(self.delay_s, self.ecs.shown[self.task_arn].clear)

    def tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        return self._tasks(stopping=False)

    def stopping_tasks(self) -> AsyncIterator[tuple[str, dict[str, str]]]:
        return self._tasks(stopping=True)

    async def _tasks(self, *, stopping: bool) -> AsyncIterator[tuple[str, dict[str, str]]]:
        await asyncio.sleep(0.05)
        self.ecs.looks += 1
        for arn, tags in list(self.ecs.shown.items()):
            if (self.task_arn, arn) not in self.ecs.missed and (arn in self.ecs.stopping) == stopping:
                yield arn, dict(tags)

    def close(self) -> None: ...


@pytest.fixture(autouse=True)
def in_a_task(tmp_path: Path) -> Iterator[None]:
    with Metadata() as metadata, no_amazon(tmp_path, metadata, metadata.url):
        yield


def simulation(monkeypatch: pytest.MonkeyPatch, delays_s: list[float], lookup=None) -> Simulation:
    config = replace(simulated_config(LeaseConfig()), shutdown_timeout_s=15)
    stage = replace(STAGE, config=config, registry=LateEcs)
    sim = Simulation(stage if lookup is None else replace(stage, lookup=lambda *_: lookup()))
    sim.registry.delays_s = list(delays_s)
    monkeypatch.setattr(Ecs, "open", sim.registry.open)
    return sim


async def call_some(member: SimulatedMember, timeout_s: float = 5) -> None:
    await asyncio.gather(*(member.request(f"g{number}", KIND, ACT, timeout_s) for number in range(24)))
