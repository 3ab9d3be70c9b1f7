"""Random concurrent transactions on a store that fails, checked for serializability.

Each round starts several `@reentrant` calls of one `Ledger` at once: transactions, plain saves and reads. Replies get
lost, writes arrive late, and timeouts cancel calls at any point. A transaction records the state that it found and the
state that it left. Since transactions run one at a time, each must find what the last committed one left.
"""

import asyncio
import itertools
import random
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import Enum

from dbgrains import (
    Grain,
    GrainError,
    Outcome,
    State,
    StateError,
    StateList,
    StateMap,
    StorageUnavailableError,
    reentrant,
    transaction,
)
from tests.conformance.state.random_states import KEYS, LAST_MAX, Change, FaultyStates, Stored, failing, patience_s


class Result(Enum):
    COMMITTED = "committed"
    ROLLED_BACK = "rolled back"
    UNKNOWN = "unknown"


@dataclass
class Attempt:
    found: Stored
    left: Stored
    result: Result = Result.ROLLED_BACK
    calls: list[int] = field(default_factory=list)


@dataclass
class History:
    """The record of one ledger. It lives outside the grain, so it survives deactivation."""

    attempts: list[Attempt] = field(default_factory=list)
    reads: list[Stored] = field(default_factory=list)
    committed_calls: set[int] = field(default_factory=set)
    delivered: set[int] = field(default_factory=set)
    violations: list[str] = field(default_factory=list)


HISTORIES: dict[str, History] = {}
NUMBERS = itertools.count(1)


class Ledger(Grain, transactional=False):
    """Transactions add positive numbers to `items`, and plain saves add negative ones."""

    count = State(int, default=0)
    items = State(list[int], default=[])
    entries = StateMap(str, int)
    last = StateList(int, maxlen=LAST_MAX)

    @reentrant
    async def transact(self, seed: int, connects: bool) -> None:
        rng = random.Random(seed)
        for _ in range(rng.randint(1, 2)):
            await _pause(rng)
            attempt = None
            try:
                async with asyncio.timeout(patience_s(rng) * 4), transaction(self) as tx:
                    found = await self._view()
                    self._history.attempts.append(attempt := Attempt(found, found))
                    if connects and rng.random() < 0.3:
                        await (await tx.connection()).execute("SELECT 1")
                    await self._change(rng, attempt, depth=0)
                    attempt.result = Result.UNKNOWN
                attempt.result = Result.COMMITTED
            except StorageUnavailableError, TimeoutError, ValueError:
                pass
            except StateError:
                if attempt is not None:
                    attempt.result = Result.ROLLED_BACK

    @reentrant
    async def save_plainly(self, seed: int, number: int) -> None:
        await _pause(random.Random(seed))
        self.items.value.append(number)
        await self.items.save()

    @reentrant
    async def read(self, seed: int) -> None:
        rng = random.Random(seed)
        for _ in range(5):
            await _pause(rng)
            self._history.reads.append(self._view_in_memory())

    @reentrant
    async def deliver(self, number: int) -> None:
        self._history.delivered.add(number)
        if number not in self.items.value:
            self._history.violations.append(f"outbox call {number} started before its transaction was visible")

    @transaction
    async def look(self) -> tuple[Stored, list[int]]:
        return await self._view(), [item for item in self.items.value if item < 0]

    async def sleep(self) -> None:
        self.context.deactivate()

    @property
    def _history(self) -> History:
        return HISTORIES[self.context.identity]

    def _view_in_memory(self) -> Stored:
        return Stored(self.count.value, tuple(item for item in self.items.value if item > 0), (), tuple(self.last))

    async def _view(self) -> Stored:
        entries = [entry async for entry in self.entries.items()]
        assert await self.entries.count() == len(entries)
        assert await self.entries.get_many(KEYS) == dict(entries)
        return replace(self._view_in_memory(), entries=tuple(entries))

    async def _change(self, rng: random.Random, attempt: Attempt, *, depth: int) -> None:
        for _ in range(rng.randint(0, 4)):
            await _pause(rng)
            if depth < 2 and rng.random() < 0.2:
                async with transaction(self):
                    await self._change(rng, attempt, depth=depth + 1)
            else:
                attempt.left = (await self._change_one(rng, attempt)).on(attempt.left)
            if rng.random() < 0.3:
                assert await self._view() == attempt.left, "the transaction does not read its own writes"
        if rng.random() < 0.15:
            raise ValueError("changed its mind")

    async def _change_one(self, rng: random.Random, attempt: Attempt) -> Change:
        number, key, before = next(NUMBERS), rng.choice(KEYS), attempt.left
        match rng.randrange(11):
            case 0:
                self.count.value += 1
                return Change(count=before.count + 1)
            case 1:
                await self.count.save(self.count.value + 1)
                return Change(count=before.count + 1)
            case 2:
                await self.count.clear()
                return Change(count=0)
            case 3 | 4:
                self.items.value.append(number)
                if rng.random() < 0.3:
                    await self.outbox.call(self.deliver, number)
                    attempt.calls.append(number)
                return Change(items=[*before.items, number])
            case 5:
                self.items.value = [*self.items.value, number]
                return Change(items=[*before.items, number])
            case 6 | 7:
                await self.entries.put(key, number)
                return Change(entries={key: number})
            case 8:
                await self.entries.remove(key)
                return Change(entries={key: None})
            case 9:
                await self.last.append(number)
                return Change(last=[number])
            case _ if rng.random() < 0.5:
                await self.last.clear()
                return Change(clears_last=True)
            case _:
                await self.entries.clear()
                return Change(clears_entries=True)


async def _pause(rng: random.Random) -> None:
    for _ in range(rng.choice([0, 0, 1, 3])):
        await asyncio.sleep(0)


async def run_rounds(ledger: Ledger, faults: FaultyStates, seeds: Sequence[int], *, connects: bool) -> None:
    """Run one round for each seed, and check its history."""
    history = HISTORIES[ledger.cluster_identity.identity] = History()
    stored = Stored()
    for seed in seeds:
        rng = random.Random(seed)
        numbers = [-next(NUMBERS) for _ in range(rng.randint(0, 2))]
        others = [ledger.transact(rng.getrandbits(32), connects) for _ in range(rng.randint(1, 4))]
        others.append(ledger.read(rng.getrandbits(32)))
        saves = [ledger.save_plainly(rng.getrandbits(32), number) for number in numbers]
        calls = asyncio.gather(asyncio.gather(*others), asyncio.gather(*saves, return_exceptions=True))

        _, errors = await failing(faults, calls)

        final, plain = await ledger.look()
        _check_transactions(history, stored, final)
        if rng.random() < 0.3:
            await ledger.sleep()
            after, plain = await ledger.look()
            assert after == final, "the next activation sees something else"
        _check_plain_saves(dict(zip(numbers, errors, strict=True)), plain)
        stored = final


def _check_transactions(history: History, first: Stored, final: Stored) -> None:
    states = [attempt.found for attempt in history.attempts] + [final]
    assert states[0] == first
    for attempt, following in zip(history.attempts, states[1:], strict=True):
        allowed = {
            Result.COMMITTED: [attempt.left],
            Result.ROLLED_BACK: [attempt.found],
            Result.UNKNOWN: [attempt.found, attempt.left],
        }[attempt.result]
        assert following in allowed, f"after {attempt} the next transaction found {following}"
        if following == attempt.left:
            history.committed_calls.update(attempt.calls)
    committed = {replace(state, entries=()) for state in states}
    assert set(history.reads) <= committed, "a concurrent call read uncommitted state"
    assert not history.violations
    history.attempts.clear()
    history.reads.clear()


def _check_plain_saves(errors: dict[int, BaseException | None], items: list[int]) -> None:
    for number, error in errors.items():
        assert error is None or isinstance(error, GrainError), error
        if error is None:
            assert items.count(number) == 1, f"the acknowledged save of {number} is not in {items}"
        elif error.retryable and error.outcome is not Outcome.MAY_HAVE_RUN:
            assert number not in items, f"a retry would apply the save of {number} twice: {error}"


def all_calls_delivered() -> bool:
    """True once the outbox has made the calls of all committed transactions. It must make no others."""
    for history in HISTORIES.values():
        assert not history.violations
        assert history.delivered <= history.committed_calls, "a call of a rolled-back transaction was made"
    return all(history.delivered == history.committed_calls for history in HISTORIES.values())
