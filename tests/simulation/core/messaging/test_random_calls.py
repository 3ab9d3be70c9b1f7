"""
Random calls that fail, time out and are cancelled, while grains and members start and stop.

Each call finishes in time, runs at most once, and correctly reports whether it ran. Stream items arrive once and in
order, and an incomplete stream raises. Afterwards all grains respond immediately.
"""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, suppress

import msgspec
import pytest

from dbgrains import DbgrainsError, Grain, GrainError, Outcome, StorageUnavailableError, oneway, readonly, reentrant
from dbgrains.testing.simulation.simulation import Simulation, Stage
from tests.support.parameters import thorough_after_first
from tests.support.simulation import start_with_client

pytestmark = pytest.mark.slow

GRAINS = 4
CALLS = 120
ITEMS = 150
SLACK_S = 0.2
"""A call ends so soon after its time. Time is virtual: this is no matter of how fast the machine is."""


class Mute(Exception):
    """It has no text."""

    def __str__(self) -> str:
        raise AttributeError("response")

    __repr__ = __str__


ERRORS: dict[str, Callable[[], BaseException]] = {
    "value": lambda: ValueError("no such article"),
    "mute": Mute,
    "own": lambda: GrainError("sold out", code="sold_out"),
    "away": lambda: StorageUnavailableError("no connection"),
    "late": TimeoutError,
    "cancelled": asyncio.CancelledError,
    "closed": GeneratorExit,
    "exit": lambda: SystemExit(3),
    "interrupt": KeyboardInterrupt,
    "end": StopAsyncIteration,
    "group": lambda: BaseExceptionGroup("all", [ValueError(), GeneratorExit()]),
}


class Work(msgspec.Struct):
    """What a call does where it runs."""

    call: int
    pause_s: float = 0.0
    asks: str = ""
    """Another grain that is called first."""

    error: str = ""
    leaves: bool = False


class Book:
    """A record of the calls that ran, in all processes."""

    def __init__(self) -> None:
        self.runs: dict[int, list[int]] = {}
        """The activations in which a call has begun, by the number of the call."""
        self.may_run_again: Counter[int] = Counter()
        """Runs that ended with an error that invites to call again."""

        self.activations = itertools.count()
        self.faults: list[str] = []


class Worker(Grain):
    """Does what it is told, in turns of all kinds."""

    def __init__(self, book: Book) -> None:
        self.book = book
        self.number = next(book.activations)
        self.running: Counter[str] = Counter()

    async def change(self, work: Work) -> int:
        return await self.do(work, "alone")

    @readonly
    async def look(self, work: Work) -> int:
        return await self.do(work, "reading")

    @reentrant
    async def enter(self, work: Work) -> int:
        return await self.do(work, "beside")

    @oneway
    async def tell(self, work: Work) -> None:
        await self.do(work, "alone")

    async def items(self, work: Work) -> AsyncIterator[int]:
        for number in range(ITEMS):
            if number == ITEMS // 2:
                await self.do(work, "beside")
            yield number

    async def do(self, work: Work, mode: str) -> int:
        """Note the run, and what else runs beside it."""
        if work.call >= 0:
            self.book.runs.setdefault(work.call, []).append(self.number)
        self.running[mode] += 1
        if self.running["alone"] > 1 or (self.running["alone"] and self.running["reading"]):
            self.book.faults.append(f"{work.call} ran beside others: {self.running}")
        try:
            await asyncio.sleep(work.pause_s)
            if work.asks:
                await self.context.grain(Worker, work.asks).look(Work(-1))
            if work.leaves:
                self.context.deactivate()
            if work.error:
                raise ERRORS[work.error]()
        except DbgrainsError as error:
            self.book.may_run_again[work.call] += error.retryable
            raise
        finally:
            self.running[mode] -= 1
        return work.call


class Caller:
    """Makes one call after the other, and judges them."""

    def __init__(self, sim: Simulation, book: Book, cluster: object, seed: int) -> None:
        self.sim = sim
        self.book = book
        self.cluster: object = cluster
        self.random = random.Random(seed)

    def work(self, call: int) -> Work:
        draw = self.random
        return Work(
            call,
            pause_s=draw.choice((0.0, 0.0, 0.001, 0.05, 0.3)),
            asks=f"w{draw.randrange(GRAINS)}" if draw.random() < 0.2 else "",
            error=draw.choice(list(ERRORS)) if draw.random() < 0.4 else "",
            leaves=draw.random() < 0.1,
        )

    async def call(self, call: int) -> None:
        """Make call number `call`, of any kind."""
        draw = self.random
        await asyncio.sleep(draw.random() * 2)
        work, name = self.work(call), draw.choice(("change", "look", "enter", "tell", "items"))
        timeout_s = draw.choice((0.002, 0.05, 0.5, 2.0))
        key = f"key {call}" if name in ("change", "enter") and draw.random() < 0.3 else None
        grain = self.cluster.grain(Worker, f"w{draw.randrange(GRAINS)}", timeout=timeout_s, idempotency_key=key)
        gives_up_after_s = draw.choice((None, None, None, 0.0, 0.01, 0.2))
        if name == "items":
            await self.read(call, grain.items(work), gives_up_after_s)
            return
        told = [
            await self.judged(call, name, getattr(grain, name)(work), timeout_s, gives_up_after_s)
            for _ in range(1 if key is None else 3)
        ]
        await asyncio.sleep(5)  # calls that have not started by now never will
        runs = self.book.runs.get(call, [])
        most = len(runs) if key is None else max(Counter(runs).values(), default=0)
        if most > 1 + (self.book.may_run_again[call] if key else 0):
            self.fault(call, name, f"ran {most} times", told)
        if not runs and any(one is None or getattr(one, "outcome", None) is Outcome.RAN for one in told):
            self.fault(call, name, "never ran", told)
        if runs and all(getattr(one, "outcome", None) is Outcome.NOT_STARTED for one in told):
            self.fault(call, name, "ran", told)

    async def judged(
        self, call: int, name: str, answer: Awaitable[object], timeout_s: float, gives_up_after_s: float | None
    ) -> BaseException | None:
        """Wait for an answer. Returns the error."""
        began_at = self.sim.now
        told: BaseException | None = None
        try:
            async with asyncio.timeout(gives_up_after_s):
                value = await answer
                if value != (None if name == "tell" else call):
                    self.fault(call, name, f"got {value!r}", [])
        except (DbgrainsError, TimeoutError) as error:
            told = error
        took_s = self.sim.now - began_at
        if took_s > timeout_s + SLACK_S:
            self.fault(call, name, f"took {took_s} s of {timeout_s} s", [told])
        return told

    async def read(self, call: int, items: AsyncIterator[int], pause_s: float | None) -> None:
        """Read a stream, with short timeouts, slowly, or in part."""
        draw, got = self.random, []
        most = draw.choice((1, ITEMS // 3, ITEMS + 1))
        async with aclosing(items):
            try:
                while len(got) < most:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(draw.choice((None, 0.001))):
                            got.append(await anext(items))
                    if pause_s and not len(got) % 50:
                        await asyncio.sleep(pause_s)
            except StopAsyncIteration:
                if len(got) < ITEMS:
                    self.fault(call, "items", f"ended after {len(got)} of {ITEMS} items", [])
            except DbgrainsError:
                pass
        if got != list(range(len(got))):
            self.fault(call, "items", f"lost or doubled items: {got}", [])
        if len(self.book.runs.get(call, [])) > 1:
            self.fault(call, "items", "ran twice", [])

    def fault(self, call: int, name: str, what: str, told: list[BaseException | None]) -> None:
        texts = [None if one is None else f"{type(one).__name__}: {str(one)[:200]}" for one in told]
        self.book.faults.append(f"call {call} ({name}) {what}; its caller was told {texts}")


SEEDS = (7, 71, 177, *range(40, 70))
"""The first ones have found faults."""


@pytest.mark.parametrize("seed", thorough_after_first(SEEDS, 3))
def test_calls_run_once_with_timely_true_outcome(seed: int):
    book = Book()

    def scenario(sim: Simulation):
        async def run() -> None:
            client = await start_with_client(sim, ("one", "two"))
            caller = Caller(sim, book, client.cluster, seed)

            async def all_calls() -> None:
                await asyncio.gather(*(caller.call(call) for call in range(CALLS)))

            calls = client.spawn(all_calls())
            await sim.sleep(1.0)
            await sim.add_member("three")
            await sim.members[0].leave()
            await sim.until(calls.done, 60)
            calls.result()

            async def look_at_all() -> None:
                for number in range(GRAINS):
                    assert await client.cluster.grain(Worker, f"w{number}", timeout=0.5).look(Work(-1)) == -1

            await client.process.run(look_at_all())

        return run()

    sim = Simulation(Stage(kinds=lambda _: [Worker.kind(lambda: Worker(book))]), seed=seed)
    try:
        sim.run(scenario)
    finally:
        sim.close()

    assert not book.faults, "\n".join(book.faults)
