"""Fault schedules: lists of faults that are generated from a seed before the run starts.

A schedule is plain data, so it can be printed, replayed and shrunk. Faults use no randomness while they run, so
removing one does not change the others.

    crash           kill -9; the machine starts a new process after `seconds`
    power           power loss: a crash that resets no connections, so peers are not notified
    pause           SIGSTOP, then SIGCONT
    rate            clock drift: the member's clock runs `amount` times as fast
    cut             the member cannot reach the database
    isolate         the member is partitioned from other processes, but reaches the database
    one way         the member's outgoing traffic to other processes is blocked
    pair            the member is partitioned from the next member
    alone           the member is partitioned from other processes, but reaches the registry and the database
    reject          a firewall refuses connections to and from the member
    walled          a firewall refuses incoming connections only
    misfit          the member crashes, and a member with incompatible settings replaces it for `seconds`
    returned        the registry lists the machine's last dead incarnation again, as after a restore
    reset           all connections of the member are reset
    leave           the member shuts down gracefully; a new one starts after `seconds`
    kill            the member's lease is marked killed, as by a failure detector
    lose reassert   the member's re-assert requests are dropped
    deaf            the replies to the member's claims are dropped
    stall           the database queues all requests, then executes them in a burst
    refuse          the database refuses connections
    flush           the database loses all data
    restart         the database restarts from the snapshot taken `amount` snapshots ago
    promotion       failover to a lagging replica; members whose bit is set in `who` stay on the old primary
    clock forward   the database's clock steps forward by `amount` seconds
    clock back      the database's clock steps back by `amount` seconds
    lossy           the fraction `amount` of requests, replies and frames is lost, and some are delayed
"""

import asyncio
import random
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dbgrains.backends.memory.database import MemorySnapshot
from dbgrains.errors import DbgrainsError
from dbgrains.testing.simulation.timeline import ProcessCrashedError
lazy from dbgrains.testing.simulation.simulation import SimulatedMember, Simulation

MEMBER_FAULTS: Final = (
    "crash", "power", "pause", "rate", "cut", "isolate", "one way", "reset", "leave", "kill", "lose reassert", "deaf",
)  # fmt: skip
DATABASE_FAULTS: Final = (
    "stall", "refuse", "flush", "restart", "promotion", "clock forward", "clock back", "lossy",
)  # fmt: skip
ALL_FAULTS: Final = (*MEMBER_FAULTS, *DATABASE_FAULTS)
CUTS: Final = ("pair", "alone", "reject", "walled", "misfit", "returned")
"""Additional member faults. They are not in `ALL_FAULTS`, so that existing seeds keep their schedules."""

SNAPSHOT_EVERY_S: Final = 0.25
SNAPSHOTS: Final = 3

_LOSSY_LATE_PROBABILITY: Final = 0.05
"""Probability that a database request is delayed by seconds during a "lossy" fault."""


@dataclass(frozen=True, slots=True)
class Fault:
    """One entry of a fault schedule. The module docstring describes each `kind`."""

    at: float
    """Start time, in seconds after the start of the storm."""

    kind: str
    who: int = 0
    """Index of the target machine. For a promotion, a bit mask of machines."""

    seconds: float = 0.0
    amount: float = 0.0

    def __str__(self) -> str:
        parts = [f"{self.at:7.3f}  {self.kind}"]
        if self.kind in (*MEMBER_FAULTS, *CUTS):
            parts.append(f"m{self.who}")
        elif self.kind == "promotion":
            parts.append(f"behind={self.who:b}")
        if self.seconds:
            parts.append(f"for {self.seconds:.3f} s")
        if self.amount:
            parts.append(f"amount {self.amount:g}")
        return " ".join(parts)


def draw_schedule(
    draw: random.Random,
    kinds: Sequence[str],
    *,
    members: int,
    storm_s: float,
    every_s: tuple[float, float],
    ttl_s: float,
    allowance_s: float,
) -> list[Fault]:
    """Generate faults at random times. Their durations cluster around the lease TTL, where behavior changes."""
    schedule: list[Fault] = []
    at = draw.uniform(0, every_s[1])
    while at < storm_s:
        kind = draw.choice(kinds)
        who = draw.randrange(members)
        seconds = draw.choice((0.3, 0.7, 1.0, 1.3, 2.0)) * ttl_s * draw.uniform(0.8, 1.2)
        amount = 0.0
        match kind:
            case "crash" | "power" | "leave" | "misfit":
                seconds = draw.uniform(0.05, 1.5) * ttl_s
            case "rate":
                amount = round(draw.choice((0.95, 0.98, 1.02, 1.05)), 3)
            case "restart":
                seconds, amount = 0.0, draw.randrange(1, SNAPSHOTS + 1)
            case "promotion":
                who = draw.randrange(2**members)  # a bit for each member that stays on the old primary
                seconds = draw.uniform(0.1, 0.9) * allowance_s
                amount = 1
            case "clock forward":
                seconds, amount = 0.0, draw.choice((draw.uniform(0, 0.8) * ttl_s, 2 * ttl_s, 3600.0))
            case "clock back":
                seconds, amount = 0.0, draw.choice((0.1 * ttl_s, ttl_s, 6 * ttl_s, 3600.0))
            case "lossy":
                amount = draw.choice((0.05, 0.25))
            case "kill" | "flush" | "reset" | "returned":
                seconds = 0.0
        schedule.append(Fault(round(at, 4), kind, who, round(seconds, 4), amount))
        at += draw.uniform(*every_s)
    return schedule


class Nemesis:
    """Injects the faults of a schedule into a simulation."""

    def __init__(self, sim: Simulation, names: Sequence[str], rates: Sequence[float]) -> None:
        self._sim = sim
        self._names = names
        self._rates = list(rates)
        self._snapshots: list[MemorySnapshot] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._is_over = False

    async def run(self, schedule: Sequence[Fault]) -> None:
        """Inject each fault at its time. Returns when the last one has started."""
        sim = self._sim
        began = sim.now
        self._snapshot()
        for fault in schedule:
            await asyncio.sleep(began + fault.at - sim.now)
            sim.history.note(str(fault))
            self._inject(fault)

    async def heal(self, timeout_s: float) -> None:
        """Clear all faults, and wait until every machine runs a member again."""
        sim = self._sim
        self._is_over = True
        sim.history.note("healing")
        sim.network.heal_everything()
        sim.primary.resume()
        for link in sim.links.values():
            link.heal()
        sim.connect_to(sim.primary, sim.members)
        for member in sim.members:
            member.process.resume()
        for name in self._names:
            if sim.member(name) is None:
                self._schedule_restart(self._names.index(name), 0.0)
        deadline = sim.now + timeout_s
        while sim.now < deadline and not all(self._is_back(name) for name in self._names):
            await asyncio.sleep(0.02)

    def _is_back(self, name: str) -> bool:
        member = self._sim.member(name)
        return member is not None and member.is_running

    def _inject(self, fault: Fault) -> None:
        sim = self._sim
        if fault.kind not in (*MEMBER_FAULTS, *CUTS):
            self._inject_database_fault(fault)
            return
        name = self._names[fault.who]
        if fault.kind == "returned":
            sim.registry.list_again(name)
            return
        member = sim.member(name)
        if member is None:
            return
        network, link, later = sim.network, member.link, self._later
        match fault.kind:
            case "crash" | "power":
                keeps_power = fault.kind == "crash"
                member.crash(power=keeps_power)
                self._schedule_restart(fault.who, fault.seconds)
            case "pause":
                member.pause(fault.seconds)
            case "rate":
                self._rates[fault.who] = fault.amount
                member.process.change_rate(fault.amount)
                sim.watcher.look(member.process)
            case "cut":
                link.is_cut = True
                later(fault.seconds, lambda: setattr(link, "is_cut", False))
            case "isolate":
                network.cut(name)
                later(fault.seconds, lambda: network.heal(name))
            case "one way":
                network.block(name, "*")
                later(fault.seconds, lambda: network.unblock(name, "*"))
            case "pair":
                self._cut(name, [self._names[(fault.who + 1) % len(self._names)]], fault.seconds)
            case "alone":
                self._cut(name, [*self._names, *(client.name for client in sim.clients)], fault.seconds)
            case "reject":
                self._reject(name, fault.seconds, both=True)
            case "walled":
                self._reject(name, fault.seconds, both=False)
            case "misfit":
                member.crash()
                self._spawn(self._run_misfit(fault))
            case "reset":
                network.break_streams(name)
            case "leave":
                self._spawn(self._leave(member, fault))
            case "kill":
                shard = sim.shard(fault.who % sim.stage.shards)
                shard.kill(sim.primary.moment, [member.id], None)
            case "lose reassert":
                link.losing.add("reassert")
                later(fault.seconds, lambda: link.losing.discard("reassert"))
            case "deaf":
                link.deaf_to.add("claim")
                later(fault.seconds, lambda: link.deaf_to.discard("claim"))

    def _cut(self, name: str, others: Sequence[str], seconds: float) -> None:
        network = self._sim.network
        for other in others:
            if other != name:
                network.cut(name, other)
                self._later(seconds, partial(network.heal, name, other))

    def _reject(self, name: str, seconds: float, *, both: bool) -> None:
        """Refuse incoming connections to a process. With `both`, also refuse its outgoing connections."""
        network = self._sim.network
        for other in (*self._names, *(client.name for client in self._sim.clients)):
            if other != name:
                directions = [(other, name), (name, other)] if both else [(other, name)]
                for source, target in directions:
                    network.reject(source, target)
                    self._later(seconds, partial(network.accept, source, target))

    async def _run_misfit(self, fault: Fault) -> None:
        """Run a member with incompatible lease settings, then restart the machine's regular member."""
        sim = self._sim
        lease = sim.stage.config.lease
        config = replace(sim.stage.config, lease=replace(lease, quarantine_s=lease.quarantine_s + 1))
        misfit = sim.make_member(self._names[fault.who], config=config)
        with suppress(ProcessCrashedError):
            try:
                await misfit.process.run(misfit.cluster.start_member())
                await asyncio.sleep(fault.seconds)
            except DbgrainsError as error:
                sim.history.note(f"{misfit.name} does not fit: {error}")
            misfit.crash()
            await self._restart(fault.who, 0.0)

    def _inject_database_fault(self, fault: Fault) -> None:
        sim = self._sim
        database = sim.primary
        match fault.kind:
            case "stall":
                database.stall()
                self._later(fault.seconds, database.resume)
            case "refuse":
                database.is_refusing = True
                self._later(fault.seconds, database.resume)
            case "flush":
                database.flush()
            case "restart":
                snapshots_ago = min(int(fault.amount), len(self._snapshots))
                database.restart(lose_after=self._snapshots[-snapshots_ago])
            case "promotion":
                self._promote(fault)
            case "clock forward":
                database.step_clock(fault.amount)
            case "clock back":
                database.step_clock(-fault.amount)
            case "lossy":
                self._lossy(fault)

    def _promote(self, fault: Fault) -> None:
        """Fail over to a lagging replica. Some members stay on the old primary for a while."""
        sim = self._sim
        old = sim.primary
        old.resume()
        new = old.promote(lose_after=self._snapshots[-1], seed=round(fault.at * 1e4) + 1)
        sim.primary = new
        self._snapshots = [new.snapshot()]
        behind = [name for number, name in enumerate(self._names) if fault.who >> number & 1]
        sim.connect_to(new, [member for member in sim.members if member.name not in behind])

        def follow() -> None:
            sim.connect_to(sim.primary, [member for member in sim.members if member.storage.database is old])

        self._later(fault.seconds, follow)

    def _lossy(self, fault: Fault) -> None:
        sim = self._sim
        links = [sim.link(name) for name in self._names]
        for link in links:
            link.loss = fault.amount
            link.late = _LOSSY_LATE_PROBABILITY
            link.lag_s = fault.amount / 10  # up to 1 ms of extra latency for each percent of loss
        sim.network.loss = fault.amount

        def calm() -> None:
            for link in links:
                link.loss = link.late = link.lag_s = 0.0
            sim.network.loss = 0.0

        self._later(fault.seconds, calm)

    async def _leave(self, member: SimulatedMember, fault: Fault) -> None:
        try:
            await member.leave()
        except ProcessCrashedError:
            return  # another fault crashed it during shutdown, and will restart it
        self._schedule_restart(fault.who, fault.seconds)

    def _schedule_restart(self, who: int, seconds: float) -> None:
        self._spawn(self._restart(who, seconds))

    async def _restart(self, who: int, seconds: float) -> None:
        """Restart the process until it stays up, like a service manager."""
        sim = self._sim
        await asyncio.sleep(seconds)
        while sim.member(self._names[who]) is None:
            member = sim.make_member(self._names[who], rate=self._rates[who])
            sim.network.powerless.discard(member.name)
            try:
                await member.process.run(member.cluster.start_member())
            except ProcessCrashedError:
                return  # another fault crashed it, and will restart it
            except DbgrainsError as error:
                sim.history.note(f"{member.name} could not start: {error}")
                member.crash()
                await asyncio.sleep(0.2)

    def _later(self, seconds: float, act: Callable[[], object]) -> None:
        self._sim.timeline.after(seconds, act)

    def _spawn(self, work: object) -> None:
        task = asyncio.get_running_loop().create_task(work)  # type: ignore[arg-type,var-annotated]
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def _snapshot(self) -> None:
        """Take periodic snapshots, which stand in for lagging replicas."""
        if self._is_over:
            return
        self._snapshots.append(self._sim.primary.snapshot())
        del self._snapshots[:-SNAPSHOTS]
        self._later(SNAPSHOT_EVERY_S, self._snapshot)
