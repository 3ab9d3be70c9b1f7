"""The grains that our own storms run: a counter and a register whose state is in the user's database, under tokens,
and a tally that is written by transactions into the members' database.

They report each turn, so that the history knows when an activation certainly acted. Some turns take their time,
and some do not end when they are cancelled.
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any

import msgspec

from dbgrains import (
    ClusterKind,
    DbgrainsError,
    Grain,
    GrainCell,
    Props,
    Started,
    State,
    transaction,
)
from dbgrains.config import GossipConfig
from dbgrains.testing.simulation.checkers import Checker, Linearizable, Totals
from dbgrains.testing.simulation.faults import ALL_FAULTS
from dbgrains.testing.simulation.history import COUNTER, REGISTER, Call, History, Violation
from dbgrains.testing.simulation.simulation import SimulatedClient, Simulation, Stage, simulated_config
from dbgrains.testing.simulation.storm import Storm
from dbgrains.testing.simulation.table import OldTokenError

COUNTERS = ("c0", "c1")
REGISTERS = ("r0", "r1")
TALLIES = ("t0",)


@dataclass
class Add:
    """Count one more; answered with the total."""

    call: int
    takes_s: float = 0.0
    stubborn: bool = False
    """Go on although the turn is cancelled."""

    leave: bool = False
    """Deactivate after this turn."""


@dataclass
class Write:
    """Set the register; answered with the value."""

    call: int
    value: int


@dataclass
class Read:
    """Answered with the total, or the value."""

    call: int


MESSAGES = (Add, Write, Read)


class Stored:
    """A grain whose value is a row of the user's database."""

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.value: Any = None

    async def receive(self, context: GrainCell) -> Any:
        message = context.message
        table, key = self.sim.table, f"{context.kind}/{context.identity}"
        match message:
            case Started():
                self.sim.history.turn(context)
                self.value = await table.read(key, context.token)
            case Add():
                self.sim.history.turn(context, message.call)
                await self._work(message)
                return await self._store(context, (self.value or 0) + 1, leave=message.leave)
            case Write():
                self.sim.history.turn(context, message.call)
                return await self._store(context, message.value)
            case Read():
                self.sim.history.turn(context, message.call)
                return self.value or 0
        return None

    async def _work(self, message: Add) -> None:
        """What takes time; a stubborn handler swallows one cancellation, as badly written ones do."""
        if not message.takes_s:
            return
        try:
            await asyncio.sleep(message.takes_s)
        except asyncio.CancelledError:
            if not message.stubborn:
                raise
            await asyncio.sleep(message.takes_s)

    async def _store(self, context: GrainCell, value: Any, *, leave: bool = False) -> Any:
        try:
            await self.sim.table.write(f"{context.kind}/{context.identity}", value, context.token)
        except OldTokenError:
            context.deactivate()
            raise
        self.value = value
        if leave:
            context.deactivate()
        return value


class Tally(Grain, transactional=False):
    """A total, and the call that made it. They are two values, so a partial commit would show."""

    total = State(int, default=0)
    call = State(int, default=0)

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim

    async def on_started(self) -> None:
        self.sim.history.turn(self.context)

    async def on_receive(self, message: Add | Read) -> int:
        self.sim.history.turn(self.context, message.call)
        if isinstance(message, Add):
            async with transaction(self):
                self.total.value += 1
                self.call.value = message.call
            if message.leave:
                self.context.deactivate()
        return self.total.value


def kinds(sim: Simulation) -> list[ClusterKind]:
    """`counter`, `register` and `tally`."""
    return [
        ClusterKind("counter", Props.from_producer(lambda: Stored(sim))),
        ClusterKind("register", Props.from_producer(lambda: Stored(sim))),
        Tally.kind(lambda: Tally(sim)),
    ]


def load(sim: Simulation, client: SimulatedClient) -> Iterable[Coroutine[Any, Any, None]]:
    """Three callers."""
    return [_caller(sim, client, number) for number in range(3)]


async def _caller(sim: Simulation, client: SimulatedClient, number: int) -> None:
    draw = sim.random(f"caller {number}")
    while True:
        await asyncio.sleep(draw.expovariate(6))
        call = len(sim.history.calls) + 1
        share = draw.random()
        if share < 0.5:
            takes_s = draw.choice((0.0, 0.0, 0.0, 0.02, 0.3))
            message: Any = Add(call, takes_s, stubborn=draw.random() < 0.3, leave=draw.random() < 0.08)
            operation: Any = ("add", 1)
            kind, identity = "counter", draw.choice(COUNTERS)
        elif share < 0.7:
            message, operation = Add(call, leave=draw.random() < 0.08), ("tally",)
            kind, identity = "tally", draw.choice(TALLIES)
        else:
            kind, identity = "register", draw.choice(REGISTERS)
            message, operation = (
                (Write(call, call), ("write", call)) if draw.random() < 0.6 else (Read(call), ("read",))
            )
        with suppress(DbgrainsError):
            await client.call(identity, kind, message, operation=operation)


def probe(sim: Simulation, client: SimulatedClient) -> Iterable[Callable[[], Coroutine[Any, Any, Any]]]:
    """Every identity answers."""
    places = [
        *(("counter", one) for one in COUNTERS),
        *(("register", one) for one in REGISTERS),
        *(("tally", one) for one in TALLIES),
    ]
    return [
        lambda kind=kind, identity=identity: client.call(  # type: ignore[misc]
            identity, kind, Read(len(sim.history.calls) + 1), operation=("read",)
        )
        for kind, identity in places
    ]


def tallies_hold(history: History) -> Iterable[Violation]:
    """Each write of a tally adds one to the previous value, and each successful call has stored its result."""
    written: dict[int, int] = {}
    for save in history.states.saved:
        earlier = save.before.values if save.before is not None else {}
        if _tally(save.values) == _tally(earlier):
            continue  # an empty write, which settles the outcome of an earlier write
        total, call = _tally(save.values)
        before = _tally(earlier)[0]
        if total != before + 1 or call in written:
            yield Violation("I11 an increment was lost", f"{save.key}: {total} over {before}, call {call}", save.at)
        written[call] = total
    for call in history.calls:
        if call.is_answered and call.operation == ("tally",) and written.get(call.number) != call.answer:
            name = f"call {call.number} was answered {call.answer}"
            yield Violation("I11 an answer was never written", name, call.ended)


def _tally(values: Mapping[str, bytes]) -> tuple[int, int]:
    total, call = (
        msgspec.msgpack.decode(values[name], type=int) if name in values else 0 for name in ("total", "call")
    )
    return total, call


def stored_at_the_end(sim: Simulation) -> Checker:
    """At the end, the database holds the last write that was not lost."""
    database = sim.primary
    states = sim.shard().states
    held = {key: (one.version, one.token, one.values) for key, one in states.items() if one.version}
    written = {key: (save.version, save.token, save.values) for key, save in database.last_saved.items()}

    def check(history: History) -> Iterable[Violation]:
        if held != written:
            yield Violation("I11 a state that was accepted is not there", f"{held}, written {written}", sim.now)

    return check


def checks(sim: Simulation) -> Iterable[Checker]:
    """No acknowledged increment is lost, and counters and registers are linearizable."""
    stored = {
        key.partition("/")[2]: row.value or 0 for key, row in sim.table.rows.items() if key.startswith("counter/")
    }

    def of_register(call: Call) -> Any:
        if call.kind != "register":
            return None
        return call.operation

    def of_counter(call: Call) -> Any:
        return call.operation if call.kind == "counter" else None

    return [
        tallies_hold,
        stored_at_the_end(sim),
        Totals(lambda call: call.operation == ("add", 1), int, stored),
        Linearizable(COUNTER, of_counter),
        Linearizable(replace(REGISTER, initial=0), of_register),
    ]


SELDOM = GossipConfig(interval_s=2.0, heartbeat_interval_s=2.0)
"""What is judged here rests on leases alone. Members greet each other, and have other things to do than to gossip,
which would be a third of all that happens."""

STAGE = Stage(kinds=kinds, messages=MESSAGES, config=replace(simulated_config(), gossip=SELDOM))
STORM = Storm(stage=STAGE, load=load, probe=probe, checks=checks, storm_s=2.2)


def storm_of(seed: int) -> Storm:
    """All faults, except that total data loss is never combined with the database's clock being set back.

    With both, tokens can decrease once all members that saw the larger ones are gone, as listed in
    docs/reference/limitations.md.
    """
    without = {"flush", "crash", "power", "leave"} if seed % 4 == 0 else {"clock back"}
    return replace(STORM, faults=tuple(fault for fault in ALL_FAULTS if fault not in without))
