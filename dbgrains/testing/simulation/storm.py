"""Randomized fault tests: apply load and seeded faults, heal them, and check safety and liveness.

    storm = Storm(stage=Stage(kinds=..., messages=...), load=shoppers, probe=read_carts)
    report = run_storm(storm, seed=17)
    assert not report.violations, explain(storm, report)

A report contains the seed and the fault schedule, which reproduce the run. `explain` shrinks the schedule to the faults
needed for the failure, and lists the events before the first violation.
"""

import asyncio
import gc
import logging
import random
from collections.abc import Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Any, Final

from dbgrains.config.durations import Seconds, SecondsRange, convert_durations, seconds
from dbgrains.errors import DbgrainsError
from dbgrains.testing.simulation.checkers import PROTOCOL, Checker
from dbgrains.testing.simulation.faults import ALL_FAULTS, Fault, Nemesis, draw_schedule
from dbgrains.testing.simulation.history import History, Violation
from dbgrains.testing.simulation.simulation import SimulatedClient, Simulation, Stage
from dbgrains.testing.virtual_clock import DeadlockError

Load = Callable[[Simulation, SimulatedClient], Iterable[Coroutine[Any, Any, None]]]
Probe = Callable[[Simulation, SimulatedClient], Iterable[Callable[[], Coroutine[Any, Any, Any]]]]

CUTS_MAX: Final = 60
"""Maximum number of runs that `explain` spends on shrinking a schedule."""

WINDOW_S: Final = 2.0
"""Length of the event log that `explain` shows before a violation."""


@dataclass(frozen=True, kw_only=True)
class Storm:
    """The definition of a randomized fault test: the workload, the faults and the checks.

    `faults` restricts the injected faults, as in `faults=("crash", "pause")`.
    """

    stage: Stage
    load: Load
    """Returns the coroutines that run in the client's process throughout the storm."""

    probe: Probe = lambda sim, client: ()
    """Returns the calls that must succeed after healing. Each is retried for up to `answers_within_s`."""

    checks: Callable[[Simulation], Iterable[Checker]] = lambda sim: ()
    """Returns custom checkers, which run in addition to the standard ones.

    `Totals` and `Linearizable` inspect the requests that the load has sent with `client.call`.
    """

    faults: Sequence[str] = ALL_FAULTS
    every_s: SecondsRange = seconds((0.1, 1.6))
    """Minimum and maximum interval between faults."""

    storm_s: Seconds = seconds(3.0)
    members: int = 3
    drift: float = 0.02
    """Maximum clock drift of a member, as a fraction."""

    prepare: Callable[[Simulation], object] = lambda sim: None
    """Called before the run starts, for example to install test doubles."""

    def __post_init__(self) -> None:
        convert_durations(self)

    def schedule(self, seed: int) -> list[Fault]:
        """Return the fault schedule for a seed."""
        lease = self.stage.config.lease
        return draw_schedule(
            random.Random(f"{seed}/schedule"),
            self.faults,
            members=self.members,
            storm_s=self.storm_s,
            every_s=self.every_s,
            ttl_s=lease.ttl_s,
            allowance_s=lease.quarantine_s - lease.ttl_s,
        )

    @property
    def answers_within_s(self) -> float:
        """Time after healing within which every probe must succeed."""
        lease = self.stage.config.lease
        return lease.ttl_s + 3 * lease.quarantine_s + 2 * lease.renew_interval_s + 1.0


@dataclass(frozen=True, slots=True)
class StormReport:
    """The result of one run of a `Storm`."""

    seed: int
    schedule: list[Fault]
    violations: list[Violation]
    """The failed checks, earliest first. Empty if the run has passed."""
    history: History
    ended_at: float

    @property
    def fingerprint(self) -> str:
        """A hash of the history, which is equal for identical runs."""
        return self.history.fingerprint()

    @property
    def answered(self) -> int:
        """Number of calls that got a response."""
        return sum(call.is_answered for call in self.history.calls)


def run_storm(storm: Storm, seed: int, schedule: Sequence[Fault] | None = None) -> StormReport:
    """Run a storm once. `schedule` overrides the faults generated from the seed."""
    with quiet(), _without_garbage_collection():
        return _run(storm, seed, storm.schedule(seed) if schedule is None else list(schedule))


def _run(storm: Storm, seed: int, schedule: list[Fault]) -> StormReport:
    """Run the storm. A separate function, so that its locals are freed before garbage collection resumes."""
    sim = Simulation(storm.stage, seed=seed)
    storm.prepare(sim)
    checks: list[Checker] = [*PROTOCOL]

    async def story(sim: Simulation) -> None:
        await _run_under_faults(storm, sim, schedule)
        checks.extend(storm.checks(sim))

    try:
        sim.run(story)
    except DeadlockError as error:
        sim.history.violation("stuck", str(error))
    history = sim.history
    violations = list(history.violations)
    for check in checks:
        violations.extend(check(history))
    violations.sort(key=lambda violation: violation.at)
    return StormReport(seed, schedule, violations, history, sim.now)


async def _run_under_faults(storm: Storm, sim: Simulation, schedule: Sequence[Fault]) -> None:
    draw = sim.random("rates")
    names = [f"m{number}" for number in range(storm.members)]
    rates = [1 + draw.uniform(-storm.drift, storm.drift) for _ in names]
    if storm.stage.is_open:
        await sim.open_database()
    await asyncio.gather(*(sim.add_member(name, rate=rate) for name, rate in zip(names, rates, strict=True)))
    client = await sim.add_client("client")
    nemesis = Nemesis(sim, names, rates)
    load = [client.spawn(work) for work in storm.load(sim, client)]
    began = sim.now
    await nemesis.run(schedule)
    await asyncio.sleep(max(0.0, began + storm.storm_s - sim.now))
    await nemesis.heal(storm.answers_within_s)
    await _probe(storm, sim, client)
    for task in load:
        task.cancel()
    for task in load:
        with suppress(asyncio.CancelledError):
            await client.process.run(_ended(task))


async def _probe(storm: Storm, sim: Simulation, client: SimulatedClient) -> None:
    """Check liveness after healing: every probe must eventually succeed (I12)."""
    deadline = sim.now + storm.answers_within_s
    for number, probe in enumerate(storm.probe(sim, client)):
        while True:
            try:
                await client.process.run(probe())
                break
            except DbgrainsError as error:
                if sim.now > deadline:
                    sim.history.violation("I12 no answer after healing", f"probe {number}: {error}")
                    break
                await asyncio.sleep(0.05)


async def _ended(task: asyncio.Task[None]) -> None:
    await task


def smallest_schedule(storm: Storm, report: StormReport) -> StormReport:
    """Shrink the schedule of a failed run, and return the smallest run found that violates one of the same rules."""
    rules = {violation.rule for violation in report.violations}
    best = report
    runs = 0
    # Try the schedule without each block of `size` faults, keep every cut that still fails, then halve the size.
    size = max(1, len(report.schedule) // 2)
    while size and runs < CUTS_MAX:
        start = 0
        while start < len(best.schedule) and runs < CUTS_MAX:
            shorter = best.schedule[:start] + best.schedule[start + size :]
            runs += 1
            tried = run_storm(storm, report.seed, shorter)
            if rules & {violation.rule for violation in tried.violations}:
                best = tried
            else:
                start += size
        size //= 2
    return best


def explain(storm: Storm, report: StormReport) -> str:
    """Format a failure report: the violations, the full and the shrunk schedule, and the preceding events."""
    smallest = smallest_schedule(storm, report)
    lines = [f"seed {report.seed}: {len(report.violations)} violations"]
    lines += [f"  {violation}" for violation in report.violations[:10]]
    lines += ["schedule:", *(f"  {fault}" for fault in report.schedule)]
    lines += [f"smallest schedule that still breaks it ({len(smallest.schedule)} of {len(report.schedule)} faults):"]
    lines += [f"  {fault}" for fault in smallest.schedule]
    lines += [f"  {violation}" for violation in smallest.violations[:3]]
    if smallest.violations:
        lines += [f"the {WINDOW_S:g} s before:", *window(smallest.history, smallest.violations[0].at)]
    return "\n".join(lines)


def window(history: History, at: float, seconds: float = WINDOW_S) -> Iterator[str]:
    """Yield one line for each event in the `seconds` before `at`."""
    events: list[tuple[float, str]] = [(note.at, f"fault     {note.text}") for note in history.notes]
    for interval in history.intervals:
        events.append((interval.began, f"acts      {interval}"))
        events.append((interval.ended, f"stops     {interval}"))
    for turn in history.turns:
        who = f"{turn.kind}/{turn.identity} on {turn.member} with token {turn.token}"
        events.append((turn.at, f"turn      {who} for call {turn.call}"))
    for call in history.calls:
        events.append((call.began, f"call {call.number:4d} {call.operation} to {call.kind}/{call.identity}"))
        events.append((call.ended, f"end  {call.number:4d} {call.error or call.answer!r}"))
    for when, text in sorted(events):
        if at - seconds <= when <= at + 0.05:
            yield f"  {when:9.4f}  {text}"


@contextmanager
def quiet() -> Iterator[None]:
    """Suppress dbgrains logging, which injected faults would flood."""
    logger = logging.getLogger("dbgrains")
    before = logger.level
    logger.setLevel(logging.CRITICAL)
    try:
        yield
    finally:
        logger.setLevel(before)


@contextmanager
def _without_garbage_collection() -> Iterator[None]:
    """Disable garbage collection, whose timing would make runs nondeterministic."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        yield
    finally:
        if was_enabled:
            gc.enable()
