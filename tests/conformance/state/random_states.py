"""Random programs that change a grain's state on a failing store, and the model that they are compared with.

A program is one call of `Notebook.work`. It saves, mutates, clears and nests transactions, while writes are lost,
unacknowledged, delayed or abandoned. It reports each attempted change and its outcome. `Model` follows the rules of
docs/guides/state.md ("Handling failed writes"): it tracks every state that may be stored after a write with an unknown
outcome, and checks that the next call sees one of them.
"""

import asyncio
import itertools
import random
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Any

from dbgrains import (
    Grain,
    State,
    StateConflictError,
    StateError,
    StateList,
    StateMap,
    StorageUnavailableError,
    reentrant,
    transaction,
)
from dbgrains.interfaces.state_store import SaveReply, StateStore, Write
from dbgrains.state.store_selection import declared_state_store

LAST_MAX = 4
KEYS = "abc"
PATIENCE_S = 0.05
"""Time after which a program gives a save up, at the latest."""

FAULTS = ("lost", "unanswered", "late", "given up", "given up after all")


def patience_s(rng: random.Random) -> float:
    """Some timeouts are so short that they expire at any point of a save, as they do in a paused process."""
    return rng.choice([0.0, 0.001]) if rng.random() < 0.15 else PATIENCE_S


class FaultyStates:
    """An extension that puts faults between the grains of a cluster and the store of their states."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.share = 0.0
        """Share of the writes that fail."""
        self._late: list[Callable[[], Awaitable[Any]]] = []
        self._store: Any = None

    def attach(self, cluster: Any) -> tuple[()]:
        self._store = declared_state_store(cluster)
        for name in set(dir(self._store)) - set(dir(self)):  # `isinstance` ignores `__getattr__`
            setattr(self, name, getattr(self._store, name))
        cluster.states = self
        return ()

    async def start(self, cluster: Any) -> None:
        """Do nothing, as below: the store has its own start."""

    async def stop(self) -> None: ...

    async def detach(self) -> None: ...

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name)

    async def open(self, activation: Any) -> Any:
        return await self._store.open(activation)

    async def write(self, activation: Any, version: int, write: Write) -> SaveReply:
        store: StateStore = self._store
        fault = self.random.choice(FAULTS) if self.random.random() < self.share else ""
        if self._late and self.random.random() < 0.5:
            await self._late.pop()()
        if fault == "late":
            self._late.append(lambda: store.write(activation, version, write))
        reply = (
            await store.write(activation, version, write) if fault in ("", "unanswered", "given up after all") else None
        )
        if fault.startswith("given up"):
            await asyncio.sleep(2 * PATIENCE_S)  # the writer is cancelled during this wait
        if fault:
            raise StorageUnavailableError(f"{fault} by the test")
        assert reply is not None
        return reply

    async def begin(self, activation: Any) -> Any:
        """Start a transaction whose commit may go unacknowledged, whether or not it was applied."""
        transaction = await self._store.begin(activation)
        end, is_lost = transaction.end, self.random.random() < 0.5
        if self.random.random() < self.share:

            async def end_without_answer(*, commits: bool) -> None:
                await end(commits=commits and not is_lost)
                if commits:
                    raise StorageUnavailableError("no answer, by the test")

            transaction.end = end_without_answer
        return transaction


@dataclass(frozen=True)
class Stored:
    """The states of a notebook."""

    count: int = 0
    items: tuple[int, ...] = ()
    entries: tuple[tuple[str, int], ...] = ()
    last: tuple[int, ...] = ()


@dataclass
class Change:
    """Changes that are saved together. None: this state isn't changed."""

    count: int | None = None
    items: list[int] | None = None
    clears_entries: bool = False
    entries: dict[str, int | None] = field(default_factory=dict)
    clears_last: bool = False
    last: list[int] = field(default_factory=list)

    def add(self, later: Change) -> None:
        self.count = self.count if later.count is None else later.count
        self.items = self.items if later.items is None else later.items
        self.entries = later.entries if later.clears_entries else self.entries | later.entries
        self.clears_entries |= later.clears_entries
        self.last = later.last if later.clears_last else self.last + later.last
        self.clears_last |= later.clears_last

    def on(self, stored: Stored) -> Stored:
        """The stored state after this change."""
        entries = ({} if self.clears_entries else dict(stored.entries)) | self.entries
        return Stored(
            stored.count if self.count is None else self.count,
            stored.items if self.items is None else tuple(self.items),
            tuple(sorted((key, value) for key, value in entries.items() if value is not None)),
            (*(() if self.clears_last else stored.last), *self.last)[-LAST_MAX:],
        )


@dataclass
class Event:
    """A change that a program has asked for, and what became of it."""

    change: Change
    outcome: str
    """`saved`, `unknown` or `refused`."""
    is_transaction: bool


class Notebook(Grain, listed=True, transactional=False):
    """Has a state of each kind."""

    count = State(int, default=0, index=True)
    items = State(list[int], default=[])
    entries = StateMap(str, int)
    last = StateList(int, maxlen=LAST_MAX)

    async def look(self) -> Stored:
        entries = [entry async for entry in self.entries.items()]
        return Stored(self.count.value, tuple(self.items.value), tuple(entries), tuple(self.last))

    async def work(self, seed: int, first: int, connects: bool) -> list[Event]:
        """Run a random program. The numbers that it notes begin with `first`. `connects`: transactions may use the
        connection of the database."""
        program = Program(self, random.Random(seed), itertools.count(first), connects)
        for _ in range(program.random.randint(1, 6)):
            await program.save()
        return program.events

    @reentrant
    async def note(self, key: str) -> None:
        """Count in place, beside other calls, and note `key` in the same transaction."""
        async with asyncio.timeout(patience_s(random.Random(key))), transaction(self):
            self.count.value += 1
            await self.count.save()
            await self.entries.put(key, self.count.value)

    async def found_as(self) -> list[int]:
        """The counts by which a search finds this notebook: one of them if its index is right."""
        cluster, identity, count = self.context.cluster, self.cluster_identity, self.count.value
        below = [one.cluster_identity async for one in cluster.find(Notebook, Notebook.count < count)]
        same = [one.cluster_identity async for one in cluster.find(Notebook, Notebook.count == count)]
        above = [one.cluster_identity async for one in cluster.find(Notebook, Notebook.count > count)]
        return (
            [count - 1] * below.count(identity) + [count] * same.count(identity) + [count + 1] * above.count(identity)
        )

    async def sleep(self) -> None:
        self.context.deactivate()


class Program:
    """One call's random changes."""

    def __init__(self, grain: Notebook, rng: random.Random, numbers: itertools.count[int], connects: bool) -> None:
        self.grain = grain
        self.random = rng
        self.numbers = numbers
        self.connects = connects
        self.events: list[Event] = []

    async def save(self) -> None:
        """Save a change, inside or outside a transaction, and record the outcome."""
        change, outcome, is_transaction = Change(), "saved", self.random.random() < 0.5
        try:
            async with asyncio.timeout(patience_s(self.random)):
                await self._transaction(change, 0) if is_transaction else await self._one(change)
        except StorageUnavailableError, TimeoutError:
            outcome = "unknown"
        except ValueError, StateConflictError:  # the latter: this call has read a state that was outdated
            outcome = "refused"
        except StateError as error:  # a save without a reply has been applied since this call read the value
            if "Cannot replace" not in str(error) or all(event.outcome != "unknown" for event in self.events):
                raise
            outcome = "refused"
        self.events.append(Event(change, outcome, is_transaction))

    async def _transaction(self, change: Change, depth: int) -> None:
        async with transaction(self.grain) as block:
            for _ in range(self.random.randint(1, 3)):
                if self.connects and self.random.random() < 0.3:
                    connection = await block.connection()
                    await connection.execute("SELECT 1")
                if depth < 2 and self.random.random() < 0.3:
                    await self._transaction(change, depth + 1)
                else:
                    await self._one(change)
            if self.random.random() < 0.15:
                raise ValueError("changed its mind")

    async def _one(self, change: Change) -> None:
        """Save one state, and add that to `change` before it is sent."""
        grain, number = self.grain, next(self.numbers)
        key = self.random.choice(KEYS)
        match self.random.randrange(9):
            case 0 | 1:
                change.add(Change(count=grain.count.value + 1))
                await grain.count.save(grain.count.value + 1)
            case 2:
                grain.items.value.append(number)
                change.add(Change(items=list(grain.items.value)))
                await grain.items.save()
            case 3:
                change.add(Change(items=[number]))
                await grain.items.save([number])
            case 4 | 5:
                change.add(Change(entries={key: number}))
                await grain.entries.put(key, number)
            case 6:
                change.add(Change(entries={key: None}))
                await grain.entries.remove(key)
            case 7:
                change.add(Change(last=[number]))
                await grain.last.append(number)
            case 8 if self.random.random() < 0.5:
                change.add(Change(clears_last=True))
                await grain.last.clear()
            case _:
                change.add(Change(clears_entries=True))
                await grain.entries.clear()


@dataclass(frozen=True)
class Candidate:
    """One of the things that may be true of a notebook."""

    stored: Stored
    lost: Change | None = None
    """The last change, if it had no answer."""
    has_arrived: bool = False
    """`stored` has the lost change."""
    was_asked: bool = False
    """The store was asked about the lost change already. It isn't known again by its id then."""


class Model:
    """All that may be true of a notebook."""

    def __init__(self) -> None:
        self.candidates = [Candidate(Stored())]

    def follow(self, events: Sequence[Event]) -> None:
        """Apply the changes that a program reported to the model."""
        for event in events:
            if event.outcome == "saved":
                self.candidates = [after for candidate in self.candidates for after in _saved(candidate, event)]
            elif event.outcome == "unknown":
                self.candidates = [after for candidate in self.candidates for after in _unknown(candidate, event)]
            else:
                self.candidates += [replace(candidate, was_asked=True) for candidate in self.candidates]

    def check(self, seen: Stored) -> None:
        """Compare the state that a call sees with the model, and continue from that state."""
        possible = {candidate.stored for candidate in self.candidates}
        assert seen in possible, f"the grain sees {seen}, expected one of {possible}"
        self.candidates = [Candidate(seen)]


def _saved(candidate: Candidate, event: Event) -> Iterator[Candidate]:
    """The stored state after a successful change."""
    change = event.change
    if event.is_transaction:  # it settles the lost change before it starts
        yield Candidate(change.on(candidate.stored))
        return
    if candidate.has_arrived and change == candidate.lost:
        yield Candidate(candidate.stored)  # a retried change is applied once
        if not candidate.was_asked:
            return
    if not (candidate.has_arrived and _undoes_a_half(candidate.lost, change)):
        yield Candidate(change.on(candidate.stored))


def _unknown(candidate: Candidate, event: Event) -> Iterator[Candidate]:
    """The possible states after a change with an unknown outcome: unsent, rejected, or sent and perhaps applied."""
    yield replace(candidate, was_asked=True)
    yield Candidate(candidate.stored, event.change)
    for after in _saved(candidate, event):
        yield Candidate(after.stored, event.change, has_arrived=True)


def _undoes_a_half(earlier: Change | None, later: Change) -> bool:
    """True if `later` overwrites some of the changes of `earlier`, but not all."""
    if earlier is None:
        return False
    replaced = [later.clears_entries or key in later.entries for key in earlier.entries]
    replaced += [later.count is not None] * (earlier.count is not None)
    replaced += [later.items is not None] * (earlier.items is not None)
    replaced += [later.clears_entries] * earlier.clears_entries
    replaced += [later.clears_last] * (earlier.clears_last + len(earlier.last))
    return any(replaced) and not all(replaced)


async def run_programs(
    notebook: Notebook, faults: FaultyStates, seeds: Sequence[int], *, connects: bool = False
) -> None:
    """Run one program after the other on a store that fails, and compare what each leaves with the model."""
    model = Model()
    for number, seed in enumerate(seeds):
        events = await failing(faults, notebook.work(seed, 1000 * number, connects))
        model.follow(events)
        seen = await notebook.look()
        model.check(seen)
        assert await notebook.found_as() in ([seen.count], [] if seen == Stored() else None), "the index is wrong"
        if seed % 3 == 0:
            await notebook.sleep()
            assert await notebook.look() == seen, "the next activation sees something else"


async def note_together(notebook: Notebook, faults: FaultyStates, keys: Sequence[str]) -> None:
    """Run concurrent calls on a failing store. Acknowledged changes must be stored; the others may be."""
    before = await notebook.look()
    results = await failing(faults, asyncio.gather(*map(notebook.note, keys), return_exceptions=True))
    seen = await notebook.look()
    noted = {key for key, _ in seen.entries} - {key for key, _ in before.entries}
    answered = {key for key, result in zip(keys, results, strict=True) if result is None}
    assert answered <= noted <= set(keys)
    assert before.count + len(answered) <= seen.count <= before.count + len(keys)
    assert await notebook.found_as() in ([seen.count], [] if seen == Stored() else None), "the index is wrong"
    await notebook.sleep()
    assert await notebook.look() == seen, "the next activation sees something else"


async def failing[T](faults: FaultyStates, calls: Awaitable[T]) -> T:
    """Await `calls` while some writes fail."""
    faults.share = faults.random.choice([0.0, 0.2, 0.5])
    try:
        return await calls
    finally:
        faults.share = 0.0
