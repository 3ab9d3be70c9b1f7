"""
One-way calls to random grains that never fail, but are slow, full, starting, stopping or moving.

Clients and grains send the calls while members join and leave gracefully:

    a call whose sender got no error            runs once
    a call that failed as "not started"         never runs
    any other call                              runs at most once
    calls of one sender from one process        run in order, unless their receiver moves in between
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from random import Random
from typing import Any

import pytest

from dbgrains import ClusterConfig, Grain, RemoteConfig, oneway
from dbgrains.errors import DbgrainsError, Outcome
from dbgrains.telemetry.request_context import RequestContext, request_values
from dbgrains.testing.simulation.simulation import Simulation, Stage

pytestmark = pytest.mark.slow

ROOM = 5

RELAYS = ("relay0", "relay1", "relay2", "relay3")
"""Grains that tell another one for each call that they get."""

SINKS = ("sink0", "sink1")
"""Grains that call nobody."""

HOPS_MAX = 3

QUIET_S = 30.0
"""Time without a turn after which nothing more will come."""


@dataclass
class Receiver:
    turn_s: float
    start_s: float
    stop_s: float
    life: int
    """Calls after which an activation ends. 0: it stays."""
    tells: list[str]
    member: str = ""
    moves: int = 0


@dataclass
class Call:
    sender: str
    process: str
    receiver: str
    moves: int
    """Those of its receiver, when the call was made."""
    end: str = "unknown"
    """What its sender has heard."""
    runs: int = 0


@dataclass
class Record:
    receivers: dict[str, Receiver]
    calls: list[Call] = field(default_factory=list)
    orders: dict[tuple[str, str, str, int], list[int]] = field(default_factory=lambda: defaultdict(list))
    """The numbers of calls that must keep their order, as they ran."""

    def ran(self, number: int) -> None:
        call = self.calls[number]
        call.runs += 1
        if call.moves == self.receivers[call.receiver].moves:
            self.orders[call.sender, call.process, call.receiver, call.moves].append(number)

    @property
    def wrong(self) -> list[object]:
        runs = {"accepted": (1,), "not started": (0,), "unknown": (0, 1)}
        return [
            *(call for call in self.calls if call.runs not in runs[call.end]),
            *((way, numbers) for way, numbers in self.orders.items() if numbers != sorted(numbers)),
        ]


def draw_receivers(random: Random) -> dict[str, Receiver]:
    names, has_circles = (*RELAYS, *SINKS), random.random() < 0.5
    return {
        name: Receiver(
            turn_s=random.choice([0, 0.01, 0.1, 0.5] if name in RELAYS else [0.1, 1.0, 2.5]),
            start_s=random.choice([0, 0, 0.5, 2]),
            stop_s=random.choice([0, 0, 0.5, 2]),
            life=random.choice([0, 0, 3, 15]),
            tells=random.sample([other for other in names[0 if has_circles else place + 1 :] if other != name], 2)
            if name in RELAYS
            else [],
        )
        for place, name in enumerate(names)
    }


def run_random_calls(seed: int) -> Record:
    random = Random(seed)
    record = Record(draw_receivers(random))

    async def tell(cluster: Any, sender: str, receiver: str, hops: int) -> None:
        call = Call(sender, cluster.system.id, receiver, record.receivers[receiver].moves)
        record.calls.append(call)
        grain = cluster.grain(Relay if receiver in RELAYS else Sink, receiver)
        try:
            with request_values(sender=sender):
                await grain.take(len(record.calls) - 1, hops)
            call.end = "accepted"
        except DbgrainsError as error:
            call.end = "not started" if error.outcome is Outcome.NOT_STARTED else "unknown"

    class Healthy(Grain):
        taken = 0

        async def on_started(self) -> None:
            self.me = me = record.receivers[self.context.identity]
            me.moves += me.member not in ("", self.context.system.id)
            me.member = self.context.system.id
            await asyncio.sleep(me.start_s)

        async def on_stopping(self) -> None:
            await asyncio.sleep(self.me.stop_s)

        @oneway
        async def take(self, number: int, hops: int) -> None:
            record.ran(number)
            await asyncio.sleep(self.me.turn_s)
            if self.me.tells and hops < HOPS_MAX:
                sender, receiver = self.context.identity, random.choice(self.me.tells)
                await tell(self.context.cluster, sender, receiver, hops + 1)
            self.taken += 1
            if self.taken == self.me.life:
                self.context.deactivate()

    class Relay(Healthy):
        pass

    class Sink(Healthy):
        pass

    async def keep_telling(cluster: Any, sender: str) -> None:
        receivers = random.sample(list(record.receivers), random.randint(1, 2))
        at_once, pause_s = random.choice([1, 1, 2 * ROOM]), random.choice([0, 0, 0.1, 1])
        await asyncio.sleep(random.choice([0, 0, 1, 10]))
        for _ in range(4 * ROOM // at_once):
            await asyncio.gather(*(tell(cluster, sender, random.choice(receivers), 0) for _ in range(at_once)))
            await asyncio.sleep(pause_s)

    async def scenario(simulation: Simulation) -> None:
        await simulation.open_database()
        members = [await simulation.add_member(name) for name in "abc"[: random.randint(1, 3)]]
        clients = [await simulation.add_client(name) for name in ("ada", "eve")]
        telling = [
            client.spawn(keep_telling(client.cluster, f"{client.name}{number}"))
            for client in clients
            for number in range(2)
        ]
        for number in range(random.randint(0, 4)):
            await simulation.sleep(random.uniform(0, 8))
            if len(members) > 1 and random.random() < 0.7:
                leaving = members.pop(random.randrange(len(members)))
                await leaving.leave()
            else:
                members.append(await simulation.add_member(f"newcomer{number}"))
        await simulation.until(lambda: all(task.done() for task in telling), 600)
        turns, turn_at = 0, simulation.now
        while simulation.now < turn_at + (QUIET_S if record.wrong else 5):
            await simulation.sleep(1)
            if turns < (turns := sum(call.runs for call in record.calls)):
                turn_at = simulation.now
        for task in telling:
            task.result()

    has_values = random.random() < 0.5
    stage = Stage(
        kinds=lambda _: [Relay, Sink],
        config=ClusterConfig(mailbox_count_max=ROOM),
        links=RemoteConfig(),
        extensions=lambda _: [RequestContext()] if has_values else [],
    )
    simulation = Simulation(stage, seed=seed)
    simulation.run(scenario)
    return record


def test_calls_run_once_in_order(seed: int):
    assert run_random_calls(seed).wrong == []
