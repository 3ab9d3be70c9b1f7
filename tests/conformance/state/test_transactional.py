"""Random programs on a transactional class agree with plain Python, through errors, retries and reactivations."""

import random
import uuid
from collections import Counter
from dataclasses import dataclass, field
from datetime import timedelta

import pytest

from dbgrains import (
    Cluster,
    Grain,
    GrainError,
    PostgresStateStore,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
)
from tests.conformance.support.accounts import on_redis
from tests.support.parameters import thorough_after_first
from tests.support.waiting import until

Program = list[tuple[str, int, int]]
"""Operations, each with a key and a number."""

WEIGHTS = {
    "add": 2, "tag": 2, "append": 2, "put": 6, "get": 4, "get_many": 2, "scan": 2, "mutate": 8, "mutate_part": 4,
    "remove": 2, "clear": 0.2, "count": 1, "raise": 1,
}  # fmt: skip
KEYS = 8
MAXLEN = 3
failures_left = Counter()


@dataclass
class Entry:
    number: int
    notes: list[int] = field(default_factory=list)


@dataclass
class Model:
    total: int = 0
    tags: dict[int, list[int]] = field(default_factory=dict)
    entries: dict[int, Entry] = field(default_factory=dict)
    history: list[Entry] = field(default_factory=list)

    def run(self, program):
        held, parts, seen = [Entry(0)], [[]], []
        for operation, key, number in program:
            match operation:
                case "add":
                    self.total += number
                case "tag":
                    self.tags.setdefault(key, []).append(number)
                case "append":
                    self.history = [*self.history, Entry(number)][-MAXLEN:]
                case "put":
                    held.append(Entry(number))
                    self.entries[key] = held[-1]
                case "get":
                    held.append(self.entries.get(key, Entry(0)))
                case "get_many":
                    parts += [self.entries[one].notes for one in (key, key + 1) if one in self.entries]
                case "scan":
                    for found, entry in sorted(self.entries.items()):
                        entry.number += found == key
                        seen.append(entry.number + sum(entry.notes))
                case "mutate":
                    held[key % len(held)].number += number
                case "mutate_part":
                    parts[key % len(parts)].append(number)
                case "remove":
                    self.entries.pop(key, None)
                case "clear":
                    self.entries.clear()
                case "count":
                    seen += [len(self.entries), self.total, *(item.number for item in self.history)]
        return seen


class Ledger(Grain, transactional=True):
    total = State(int, default=0)
    tags = State(dict[int, list[int]], default={})
    entries = StateMap(int, Entry)
    history = StateList(Entry, maxlen=MAXLEN)

    async def run(self, program: Program) -> list[int]:
        held, parts, seen = [Entry(0)], [[]], []
        for operation, key, number in program:
            match operation:
                case "add":
                    self.total.value += number
                case "tag":
                    self.tags.value.setdefault(key, []).append(number)
                case "append":
                    await self.history.append(Entry(number))
                case "put":
                    held.append(Entry(number))
                    await self.entries.put(key, held[-1])
                case "get":
                    held.append(await self.entry(key))
                case "get_many":
                    parts += [entry.notes for entry in (await self.entries.get_many([key, key + 1])).values()]
                case "scan":
                    async for found, entry in self.entries.items():
                        entry.number += found == key
                        seen.append(entry.number + sum(entry.notes))
                case "mutate":
                    held[key % len(held)].number += number
                case "mutate_part":
                    parts[key % len(parts)].append(number)
                case "remove":
                    await self.entries.remove(key)
                case "clear":
                    await self.entries.clear()
                case "count":
                    seen += [await self.entries.count(), self.total.value, *(item.number for item in self.history)]
                case "raise":
                    raise GrainError("as programmed")
        return seen

    async def run_job(self, program: Program, job: str) -> None:
        await self.run(program)
        failures_left[job] -= 1
        if failures_left[job] >= 0:
            raise GrainError("try again")

    async def entry(self, key: int) -> Entry:
        return await self.entries.get(key) or Entry(0)

    async def view(self) -> Model:
        entries = {key: entry async for key, entry in self.entries.items()}
        return Model(self.total.value, self.tags.value, entries, list(self.history))

    async def leave(self) -> None:
        self.context.deactivate()


@pytest.fixture(params=["memory", "redis", "postgres"])
def new_cluster(request):
    kinds = [Ledger.kind(keep_keys=timedelta(days=1))]
    if request.param == "redis":
        return on_redis(request.getfixturevalue("valkey").url, 2, kinds)
    if request.param == "memory":
        return Cluster("bank", kinds=kinds)
    states = PostgresStateStore(request.getfixturevalue("postgres").dsn)
    name, extensions = f"bank-{uuid.uuid4().hex[:12]}", [states, Reminders(states.reminder_store())]
    return Cluster(name, lookup=SingleNodeIdentityLookup(), kinds=kinds, extensions=extensions)


@pytest.mark.gate
@pytest.mark.parametrize("program_count", thorough_after_first([40, 400]))
async def test_random_programs_agree_with_plain_python(new_cluster, program_count, seed, monkeypatch, caplog):
    monkeypatch.setattr("dbgrains.state.commit.tracked_objects.EVICTION_BYTES", 1_000)
    draw, model, replies = random.Random(seed), Model(), []
    async with new_cluster as cluster:

        def ledger(key=None):
            return cluster.grain(Ledger, "main", timeout=60, idempotency_key=key)

        await ledger().run([("put", 0, 0), ("remove", 0, 0)])  # a grain without a record stores no key for a read
        for position in range(program_count):
            operations = draw.choices(list(WEIGHTS), list(WEIGHTS.values()), k=draw.randint(1, 14))
            program = [(operation, draw.randrange(KEYS), draw.randint(1, 99)) for operation in operations]
            key = uuid.uuid4().hex
            if "raise" in operations:
                with pytest.raises(GrainError, match="as programmed"):
                    await ledger(key).run(program)
            elif position % 100 == 10:
                failures_left[key] = 1
                await cluster.outbox.call(ledger().run_job, program, key)
                await until(lambda key=key: failures_left[key] < 0)
                model.run(program)
            else:
                replies.append((key, program, model.run(program)))
                assert await ledger(key).run(program) == replies[-1][2]
            if draw.random() < 0.3:
                await ledger().leave()
            if replies and draw.random() < 0.3:
                key, earlier, reply = draw.choice(replies)
                assert await ledger(key).run(earlier) == reply

            assert await ledger().view() == model, program
    assert not [record for record in caplog.records if record.name.startswith("dbgrains.checks")]
