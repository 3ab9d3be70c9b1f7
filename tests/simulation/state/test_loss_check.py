"""After the database loses writes, grains detect the loss and continue from the stored state."""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

import pytest

from dbgrains import (
    ClusterKind,
    Grain,
    GrainError,
    State,
    StateLostError,
    StateMap,
    StorageUnavailableError,
    transaction,
)
from dbgrains.backends.memory.database import MemorySnapshot
from dbgrains.testing.simulation.database import SimulatedDatabase
from dbgrains.testing.simulation.simulation import Simulation, Stage
from dbgrains.testing.simulation.storm import quiet
from tests.simulation.state.ledger import Ledger
from tests.simulation.support.scenarios import LEASE
from tests.support.parameters import thorough_after_first
from tests.support.simulation import on_memory_database

pytestmark = pytest.mark.slow


@dataclass
class Increment:
    """Count, and save the count."""


class Counter(Grain, transactional=False):
    count = State(int, default=0)

    async def on_receive(self, message: Increment) -> int | str:
        try:
            async with transaction(self):
                self.count.value += 1
        except StateLostError as lost:
            return f"found {lost.found}, known {lost.known}"
        return self.count.value


def flush(database: SimulatedDatabase, before: MemorySnapshot) -> None:
    database.flush()


def restart(database: SimulatedDatabase, before: MemorySnapshot) -> None:
    database.restart(lose_after=before)


def counts_around(
    lose: Callable[[SimulatedDatabase, MemorySnapshot], None], kind: ClusterKind, seed: int
) -> list[int | str]:
    """The replies of a counter that is called all the time, while the database loses its first three writes.

    The seed decides whether the next write comes before or after the next renewal.
    """
    counts: list[int | str] = []

    async def scenario(sim: Simulation) -> None:
        await sim.open_database()
        before = sim.primary.snapshot()
        await sim.add_member("a")
        await sim.add_member("b")
        client = await sim.add_client("c")
        await asyncio.sleep(sim.random("story").uniform(0, LEASE.renew_interval_s))
        counts.extend([await client.call("x", "counter", Increment()) for _ in range(3)])
        lose(sim.primary, before)
        lost_at = sim.now
        while sim.now < lost_at + 2 * LEASE.quarantine_s:
            counts.append(await client.call("x", "counter", Increment(), timeout=LEASE.renew_interval_s))
            await asyncio.sleep(0.02)

    with quiet():
        Simulation(Stage(kinds=lambda sim: [kind], messages=(Increment,)), seed=seed).run(scenario)
    return counts


@pytest.mark.parametrize("lose", thorough_after_first([flush, restart]))
@pytest.mark.parametrize("seed", thorough_after_first(range(5)))
def test_grain_continues_from_stored_state(lose, seed):
    counts = counts_around(lose, Counter.kind(), seed)

    if counts[3] == "found 0, known 3":  # the write came before the member's own check
        del counts[3]
    assert counts == [1, 2, 3, 1, *range(2, len(counts) - 2)]


def test_failed_check_is_retried():
    errors = [StorageUnavailableError("still loading")]

    async def fail_first_read(verb):
        if verb == "open" and errors:
            raise errors.pop()

    async def scenario(cluster, database):
        ledger = cluster.grain(Ledger, "x")
        await ledger.add("a")
        before = database.snapshot()
        await ledger.add("b")

        database.on_request = fail_first_read
        database.restart(lose_after=before)
        await asyncio.sleep(3)

        assert not errors
        assert await ledger.read() == ("a", 1)

    on_memory_database(scenario, Ledger)


class Diary(Grain, transactional=True):
    last = State(int, default=0)
    pages = StateMap(int, list[str])

    async def add_page(self) -> None:
        self.last.value += 1
        await self.pages.put(self.last.value, [])

    async def write(self, line: str) -> int:
        page = await self.pages.get(self.last.value)
        if not line:
            raise GrainError("the line is empty")
        page.append(line)
        return self.last.value


def test_failure_on_lost_entry_is_retryable():
    async def scenario(cluster, database):
        diary, keyed = cluster.grain(Diary, "x"), cluster.grain(Diary, "x", idempotency_key="a")
        await diary.add_page()
        before = database.snapshot()
        await diary.add_page()

        database.restart(lose_after=before)
        with pytest.raises(GrainError, match="StateLostError") as raised:
            await keyed.write("a")

        assert raised.value.retryable
        assert await keyed.write("a") == 1

    on_memory_database(scenario, Diary)


@pytest.mark.parametrize(
    ("line", "is_down", "error", "checks"),
    [("a", False, "AttributeError", 1), ("a", True, "AttributeError", 1), ("", False, "is empty", 0)],
)
def test_failure_without_loss_keeps_its_error(line, is_down, error, checks):
    verbs = []

    async def record(verb):
        verbs.append(verb)
        if verb == "open" and is_down:
            raise StorageUnavailableError("no answer")

    async def scenario(cluster, database):
        diary = cluster.grain(Diary, "x")
        with pytest.raises(GrainError):
            await diary.write("")  # activates it
        database.on_request = record

        with pytest.raises(GrainError, match=error):
            await diary.write(line)

        assert verbs.count("open") == checks

    on_memory_database(scenario, Diary)
