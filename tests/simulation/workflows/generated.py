"""Runs generated workflows under random faults, 25 for each seed, and checks their transactions.

Each execution of a run keeps a trace of everything that it has seen, and books hashes of that trace in a ledger.
A replay that takes another branch therefore books other entries. One execution must explain the whole ledger.
"""

import asyncio
import sys
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import asynccontextmanager, suppress
from datetime import timedelta
from functools import partial
from zlib import crc32

from dbgrains import Grain, GrainError, Reminders, State, readonly, workflow
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.support.campaign import Block, campaign, measured
from tests.simulation.support.random_faults import insist, strike
from tests.simulation.workflows.programs import generate

PROGRAMS = 25
FAULTS = ("crash", "crash", "pause", "leave", "stall", "lost replies")
FAULTS_S = 15
PATIENCE_S = 200
RETRIES = 3
IMPORTS = {"asyncio": asyncio, "suppress": suppress, "timedelta": timedelta, "GrainError": GrainError}


class Ledger(Grain, transactional=True):
    entries = State(list[str], default=[])

    async def book(self, entry: str) -> str:
        await asyncio.sleep(self.context.system.random.uniform(0, 0.7))
        self.entries.value = [*self.entries.value, entry]  # `read` would see a mutation whose commit was skipped
        return entry

    async def decline(self) -> None:
        self.entries.value.append("rolled back")
        raise GrainError("declined")

    @readonly
    async def read(self) -> list[str]:
        return self.entries.value


class Runner(Grain):
    @workflow
    async def execute(self, function: str, ledger: Ledger, restarts: int = 0) -> None:
        """Each round has its own ledger. A lost or repeated countdown signal makes the run hang or block."""
        program = programs[self.context.identity]
        trace = Trace(program, self, ledger)
        program.traces[ledger.cluster_identity.identity].append(trace)
        await program.functions[function](trace)
        if not restarts:
            return None
        assert await workflow.wait("countdown") == restarts
        next_ledger = self.context.grain(Ledger, f"{ledger.cluster_identity.identity}+{trace.note('restart')}")
        return workflow.restart(function, next_ledger, restarts - 1)


STAGE = Stage(kinds=lambda _: [Ledger, Runner], extensions=lambda _: [Reminders()])


class Trace:
    """The operations of a program, and what one execution has seen of them."""

    def __init__(self, program: Program, runner: Runner, ledger: Ledger) -> None:
        self._program, self._runner, self.ledger = program, runner, ledger
        self._hash = 0
        self.run_id = runner.context._run.id
        self.requested, self.received, self.owed = set[str](), set[str](), set[str]()

    def note(self, seen: object) -> str:
        self._hash = crc32(f"{seen} at {workflow.now()}".encode(), self._hash)
        return f"{self._hash:08x}"

    async def book(self) -> str:
        self.requested.add(entry := self.note("book"))
        return await self.ledger.book(entry)

    def receive(self, entry: str) -> None:
        self.note(entry)
        self.received.add(entry)

    def owe(self) -> str:
        self.owed.add(entry := self.note("owe"))
        return entry

    async def repay(self, entry: str) -> None:
        self.receive(await self.ledger.book(entry))

    async def toss(self, attempts: int = 20) -> bool:
        self.note(is_heads := await workflow.options(attempts=attempts).step("toss", self._program.toss))
        return is_heads

    async def flake(self) -> None:
        self.note(await workflow.options(attempts=2).step("flake", self._program.toss, 0.7))

    async def child(self, function: str) -> None:
        name = f"{self.ledger.cluster_identity.identity}-{self.note(function)}"
        await self._runner.execute(function, self._runner.context.grain(Ledger, name))

    async def pages(self):
        entry = self.owe()
        try:
            yield
        finally:
            await self.repay(entry)

    locked = asynccontextmanager(pages)

    def violations(self, ledger: list[str]) -> Iterator[str]:
        applied, known = set(ledger), self.requested | self.owed
        found = {
            "applied twice": {entry for entry, count in Counter(ledger).items() if count > 1},
            "acknowledged but not applied": self.received - applied,
            "another branch": applied - known,
            "result discarded": (applied & known) - self.received,
            "cleanup skipped": self.owed - applied,
        }
        return (f"{kind}: {entry}" for kind, entries in found.items() for entry in sorted(entries))


class Program:
    """A generated workflow, with the client that starts, signals, cancels, retries and checks it."""

    def __init__(self, sim: Simulation, name: str, source: str = "") -> None:
        self._name, self._draw = name, sim.random(f"program {name}")
        self._is_cancelled = self._draw.random() < 0.4
        self._source = source or generate(self._draw, is_cancelled=self._is_cancelled)
        self.functions = {**IMPORTS, "workflow": workflow}
        exec(self._source, self.functions)
        self.traces = defaultdict[str, list[Trace]](list)
        """The executions of each round and each child, by the name of their ledger."""

    async def toss(self, failure_rate: float = 0.2) -> bool:
        await asyncio.sleep(self._draw.random())
        if self._draw.random() < failure_rate:
            raise ConnectionError("the coin is unreachable")
        return self._draw.random() < 0.5

    async def run(self, cluster) -> list[str]:
        """Returns the violations, each with the program's source."""
        execute = cluster.grain(Runner, self._name).execute.options(key="once")
        await asyncio.sleep(self._draw.uniform(0, FAULTS_S / 2))
        restarts = self._draw.choice([0, 0, 1, 3])
        run = await insist(partial(execute.start, "main", cluster.grain(Ledger, self._name), restarts))
        requests = [partial(run.signal, "go", number, key=str(number)) for number in range(2)]
        for number in range(restarts, 0, -1):
            requests += [partial(run.signal, "countdown", number, key=str(number))] * 2
        signals = list(requests)
        if self._is_cancelled:
            requests.insert(self._draw.randrange(len(requests) + 1), run.cancel)
        for request in requests:
            await asyncio.sleep(self._draw.uniform(0, 2))
            await insist(request)
        await retry_failures(run, signals)
        found = await self.check(cluster, self._name)
        for child in list(self.traces)[1:]:
            found += await self.check(cluster, child)
        return [f"{one}\nin program {self._name}, cancelled: {self._is_cancelled}\n{self._source}" for one in found]

    async def check(self, cluster, ledger: str) -> list[str]:
        run = cluster.workflow(self.traces[ledger][-1].run_id)
        for _ in range(PATIENCE_S // 5):
            status = await insist(run.status)
            if status.state == "blocked":
                return [f"blocked: {status.problem}"]
            if status.state in ("done", "failed", "cancelled"):
                entries = await insist(cluster.grain(Ledger, ledger).read)
                return min((list(trace.violations(entries)) for trace in reversed(self.traces[ledger])), key=len)
            await asyncio.sleep(5)
        return [f"never ends: {run.id}"]


programs: dict[str, Program] = {}


async def retry_failures(run, signals) -> None:
    """Retry a run as soon as it fails, so that the faults hit its retries too."""
    retries = 0
    for _ in range(PATIENCE_S):
        state = (await insist(run.status)).state
        if state in ("done", "cancelled", "blocked") or retries == RETRIES:
            return
        if state == "failed":
            retries += 1
            await insist(partial(run.retry, failed=True))
            for signal in signals:  # the run has rejected those that arrived while it was failed
                await insist(signal)
        await asyncio.sleep(1)


async def scenario(sim: Simulation) -> list[str]:
    programs.clear()  # an earlier simulation in this process may have left others
    programs.update({name: Program(sim, name) for name in map(str, range(PROGRAMS))})
    await sim.open_database()
    for name in "ab":
        await sim.add_member(name)
        sim.link(name).lag_s = 0.04  # widens the time between a commit and its record
    client, draw = await sim.add_client("client"), sim.random("faults")
    checks = asyncio.gather(*(client.process.run(program.run(client.cluster)) for program in programs.values()))
    until = sim.now + FAULTS_S
    while sim.now < until:
        await sim.sleep(draw.uniform(0.3, 2))
        await strike(sim, draw, FAULTS)
    return [violation for found in await checks for violation in found]


def violations_of(seed: int) -> list[str]:
    with quiet():
        return Simulation(STAGE, seed=seed).run(scenario)


def run_block(seeds: range) -> Block:
    def run(seed: int, block: Block) -> None:
        block.answered += PROGRAMS
        block.failures += [f"--- seed {seed}\n{violation}" for violation in violations_of(seed)[:1]]

    return measured(seeds, run)


if __name__ == "__main__":
    sys.exit(campaign(run_block, program="tests.simulation.workflows.generated", description=__doc__, seeds=200))
