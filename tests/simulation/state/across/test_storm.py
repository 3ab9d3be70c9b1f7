"""Payments across grains under seeded random faults: the books are exact, and the checks find planted bugs."""

import asyncio
import gc
import itertools
import os
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

import pytest

from dbgrains import Reminders, StorageUnavailableError, TransactionAbortedError
from dbgrains.backends.memory.database import MemoryShard
from dbgrains.core.activation.methods import across
from dbgrains.interfaces.state_store import SaveCode
from dbgrains.state.across.coordinator import AcrossTransaction
from dbgrains.state.across.messages import Release, Verdict
from dbgrains.state.across.participant import HoldProcess
from dbgrains.state.commit.writer import StateWriter
from dbgrains.testing import Stage, Storm, run_storm
from dbgrains.testing.simulation.database import SimulatedStorage
from dbgrains.testing.simulation.faults import ALL_FAULTS
from dbgrains.testing.simulation.timeline import running_process
from tests.support import wallets
from tests.support.parameters import thorough_after_first

LOSING_DATA = ("flush", "restart", "promotion")

FAULTS = {
    "doubt": ("lossy", "reset", "one way", "pause", "crash"),
    "outages": tuple(fault for fault in (*ALL_FAULTS, "pair", "alone") if fault not in LOSING_DATA),
    "data loss": (*LOSING_DATA, "crash", "pause", "lossy"),
    "none": (),
    "evictions": ("lossy", "pause", "crash"),
}

SEEDS = int(os.environ.get("DBGRAINS_ACROSS_SEEDS", "60"))

SETTLED_S = 60.0


def within_guarantee(fault):
    if fault.kind == "clock back":  # it delays the stored jobs by its amount
        return replace(fault, amount=min(fault.amount, SETTLED_S / 4))
    return fault


class SlowCommits(SimulatedStorage):
    """Random faults rarely strike between `Prepare` and the commit, which is where a participant is in doubt."""

    async def write_several(self, parts):
        process = running_process()
        draw = self.database._links(process.name).random
        chance = draw.random()
        if chance < 0.03:  # the coordinator stalls, often for longer than its participants wait
            await asyncio.sleep(draw.uniform(0.4, 1.2))
        elif chance < 0.12:  # the request arrives before or after its sender has given up
            process.spawn(self._arrive_after(draw.choice([0.001, 0.01, 0.05, 0.3, 0.7]), parts))
            await asyncio.sleep(draw.choice([0.005, 0.1]))
            raise StorageUnavailableError("the commit had no answer")
        return await super().write_several(parts)

    async def _arrive_after(self, seconds, parts):
        await asyncio.sleep(seconds)
        with suppress(StorageUnavailableError):
            await super().write_several(parts)


class Bank:
    """One run of the storm."""

    def __init__(self, faults, seed, max_active=None):
        max_active = 2 if faults == "evictions" else max_active
        self._loses_data, self._has_faults = faults == "data loss", bool(FAULTS[faults])
        storage = SlowCommits if faults == "doubt" else SimulatedStorage
        stage = Stage(
            kinds=lambda _: [cls.kind(max_active=max_active) for cls in wallets.kinds()],
            extensions=lambda _: [Reminders()],
            storage=lambda database, shards: storage(database, shards=shards),
        )
        storm = Storm(
            stage=stage,
            prepare=lambda sim: setattr(self, "_history", sim.history),
            load=lambda sim, client: [self._load(sim, client)],
            probe=lambda *_: [self._check_books],
            faults=FAULTS[faults],
            storm_s=6.0 if FAULTS[faults] else 2.0,
            every_s=(0.1, 0.7),
        )
        schedule = [within_guarantee(fault) for fault in storm.schedule(seed)] if FAULTS[faults] else []
        with patch.object(StateWriter, "_end", self._comparing_memory(StateWriter._end)):
            self.report = run_storm(storm, seed, schedule)
        gc.collect()  # unwinds the turns of crashed members

    async def _load(self, sim, client):
        self.payers, self._running = wallets.Payers(client.cluster), asyncio.current_task()
        await self.payers.run(sim.random("payers"), pause_s=0.02)

    async def _check_books(self):
        self.payers.close()
        if not (await asyncio.wait([self._running], timeout=SETTLED_S))[0]:
            self._history.violation("no answer", f"a keyed payment still fails: {self.payers.errors}")
        self.paid = self.payers.paid
        if not self._has_faults and self.payers.errors.total() > self.payers.deadlock_aborts:
            self._history.violation("error without a fault", f"not only deadlocks: {self.payers.errors}")
        if self._loses_data:
            self.payers.excuse_lost_writes()
        for violation in await self.payers.settled_violations(SETTLED_S):
            self._history.violation(*violation.split(": ", 1))

    def _comparing_memory(self, end):
        """A grain that guesses an outcome is corrected by its next version check, so the books alone may be right."""

        def compare_and_end(writer, reply):
            if reply.code is SaveCode.CONFLICT and not self._loses_data:
                found = f"{writer.what} has version {writer.version}, and its record {reply.version}"
                self._history.violation("memory differs from record", found)
            return end(writer, reply)

        return compare_and_end


@pytest.mark.parametrize(("faults", "seed"), thorough_after_first(zip(itertools.cycle(FAULTS), range(SEEDS))))
def test_payments_are_exact_under_random_faults(faults, seed):
    bank = Bank(faults, seed)

    assert not bank.report.violations, "\n".join(map(str, [*bank.report.violations[:10], *bank.report.schedule]))
    assert bank.paid


@pytest.mark.parametrize("seed", thorough_after_first([7, 3]))
def test_evictions_alone_fail_no_payment(seed):
    assert not Bank("none", seed, max_active=1).report.violations


@pytest.mark.slow
def test_load_has_deadlocks_with_and_without_keys(monkeypatch):
    """The victim is a payment with a key if the cycle has one, so aborts are common only if few have a key."""
    assert Bank("none", 0).payers.reruns

    async def pay_once(payers, number):
        with suppress(TransactionAbortedError):
            await payers.pay_without_key(number)

    monkeypatch.setattr(wallets.Payers, "pay_with_key", pay_once)
    bank = Bank("none", 0)

    assert bank.payers.deadlock_aborts
    assert not bank.report.violations


def check_only_coordinator(monkeypatch):
    write_several, check, first_parts = SimulatedStorage.write_several, MemoryShard.check, {}

    async def remember_first(storage, parts):
        _, _, part = parts[0]
        first_parts[id(part)] = part
        return await write_several(storage, parts)

    def check_first(shard, reminders, key, part):
        return check(shard, reminders, key, part) if id(part) in first_parts else None

    monkeypatch.setattr(SimulatedStorage, "write_several", remember_first)
    monkeypatch.setattr(MemoryShard, "check", check_first)


def count_doubt_as(verdict):
    def plant(monkeypatch):
        post = HoldProcess.post_user

        def post_guess(hold, message, *more, **options):
            post(hold, Release(verdict) if message == Release(Verdict.UNKNOWN) else message, *more, **options)

        monkeypatch.setattr(HoldProcess, "post_user", post_guess)

    return plant


def end_shared_holds_after_read(kind):
    def plant(monkeypatch):
        call_other = AcrossTransaction._call_other

        async def call_and_let_go(transaction, name, *arguments):
            result = await call_other(transaction, name, *arguments)
            if name in transaction._shared and name[0] == kind:
                transaction._holds.let_go(name)
                transaction._shared.remove(name)
                transaction._joining.names.remove(name)
                del transaction._parts[name], transaction._holds.pids[name]
            return result

        monkeypatch.setattr(AcrossTransaction, "_call_other", call_and_let_go)

    return plant


def rerun_any_call(monkeypatch):
    monkeypatch.setattr(across, "STORED_CALL_HEADERS", SimpleNamespace(isdisjoint=lambda _: False))


BUGS = {
    "participants are not checked": (check_only_coordinator, "doubt", "audit saw another total"),
    "doubt counts as an abort": (count_doubt_as(Verdict.ABORTED), "doubt", "memory differs from record"),
    "doubt counts as a commit": (count_doubt_as(Verdict.COMMITTED), "doubt", "memory differs from record"),
    "a wallet is shared only for its read": (end_shared_holds_after_read("wallet"), "none", "audit saw another total"),
    "the day is shared only for its read": (end_shared_holds_after_read("calendar"), "none", "closed day changed"),
    "every victim reruns": (rerun_any_call, "none", "method rerun without a key"),
}


@pytest.mark.slow
@pytest.mark.parametrize("bug", BUGS)
def test_storm_finds_planted_bug(bug, monkeypatch):
    plant, faults, rule = BUGS[bug]
    plant(monkeypatch)

    assert any(found.rule == rule for seed in range(40) for found in Bank(faults, seed).report.violations)
