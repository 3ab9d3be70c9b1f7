"""Callers of a grain whose mailbox has a backlog of jobs, in virtual time."""

import asyncio
import functools
from contextlib import asynccontextmanager

import pytest

from dbgrains import Grain, State, oneway, transaction, workflow
from dbgrains.config import ClusterConfig
from dbgrains.testing import virtual_clock
from dbgrains.testing.cluster_fixture import cluster_of

JOB_S = 0.1
JOBS = 48


class Account(Grain, transactional=False):
    entries = State(tuple[str, ...], default=())

    @transaction
    async def book(self, entry: str, seconds: float = JOB_S) -> None:
        await asyncio.sleep(seconds)
        self.entries.value += (entry,)

    @oneway
    async def note(self, entry: str) -> None:
        await self.book(entry, 0)

    async def read(self) -> tuple[str, ...]:
        return self.entries.value


class Payer(Grain):
    async def pay(self, account: Account) -> None:
        for number in range(JOBS):
            await self.outbox.call(account.book, f"job {number}")

    @workflow
    async def pay_once(self, account: Account) -> None:
        await account.book(f"job {self.context.identity}")

    @workflow
    async def annotate(self, account: Account) -> None:
        for number in range(5):
            await account.note(f"note {number}")

    @workflow
    async def book_and_annotate(self, account: Account) -> None:
        await asyncio.gather(account.book("note 0"), account.note("note 1"))


def in_virtual_time(test):
    @functools.wraps(test)
    def run(**parameters):
        virtual_clock.run(test(**parameters))

    return run


@asynccontextmanager
async def a_busy_bank(backlog, mailbox_count_max=None):
    kinds = [Account.kind(mailbox_count_max=mailbox_count_max), Payer]
    async with cluster_of(1, kinds=kinds, client=True, config=ClusterConfig(), seed=1) as bank:
        account = bank.client.grain(Account, "ada")
        if backlog == "jobs":
            await bank.client.grain(Payer, "payroll").pay(account)
        else:
            await asyncio.gather(*(bank.client.grain(Payer, str(n)).pay_once.start(account) for n in range(JOBS)))
        await asyncio.sleep(1)
        yield bank.client


@asynccontextmanager
async def a_busy_account(backlog="jobs", mailbox_count_max=None):
    async with a_busy_bank(backlog, mailbox_count_max) as client:
        yield functools.partial(client.grain, Account, "ada")


def booked(entries, prefix):
    return [int(entry.split()[1]) for entry in entries if entry.startswith(prefix)]


@pytest.mark.gate
@pytest.mark.parametrize(("backlog", "mailbox_count_max"), [("jobs", None), ("jobs", 8), ("call steps", None)])
@in_virtual_time
async def test_caller_does_not_wait_for_backlog(backlog, mailbox_count_max):
    async with a_busy_account(backlog, mailbox_count_max) as account:
        for _ in range(5):
            early = await account(timeout=3 * JOB_S).read()
        await asyncio.sleep(JOBS * JOB_S)
        jobs = booked(await account().read(), "job")

        assert 0 < len(early) < JOBS / 2
        assert (jobs if backlog == "jobs" else sorted(jobs)) == list(range(JOBS))


@pytest.mark.parametrize("mailbox_count_max", [None, 8])
@in_virtual_time
async def test_callers_keep_their_order(mailbox_count_max):
    async with a_busy_account(mailbox_count_max=mailbox_count_max) as account:
        ada = account(timeout=2)
        await asyncio.gather(*(ada.note(f"call {n}") if n % 2 else ada.book(f"call {n}", 0) for n in range(20)))

        assert booked(await ada.read(), "call") == list(range(20))


@pytest.mark.gate
@in_virtual_time
async def test_callers_do_not_starve_jobs():
    async with a_busy_account() as account:
        until = asyncio.get_running_loop().time() + 2.5 * JOBS * JOB_S

        async def keep_calling():
            while asyncio.get_running_loop().time() < until:
                await account().book("call 0", 0.5)

        await asyncio.gather(*(keep_calling() for _ in range(3)))
        entries = await account().read()

        assert booked(entries, "job") == list(range(JOBS))
        assert entries.index("call 0") < JOBS / 2


@pytest.mark.gate
@pytest.mark.parametrize(("backlog", "mailbox_count_max"), [("jobs", None), ("jobs", 8), ("call steps", None)])
@in_virtual_time
async def test_caller_overtakes_backlog_but_no_oneway_step(backlog, mailbox_count_max):
    async with a_busy_bank(backlog, mailbox_count_max) as client:
        account = client.grain(Account, "ada")
        await client.grain(Payer, "auditor").annotate(account)
        entries = await account.read()

        assert booked(entries, "note") == list(range(5))
        assert len(booked(entries, "job")) < JOBS


@pytest.mark.gate
@in_virtual_time
async def test_oneway_step_stays_behind_earlier_step_of_its_run():
    async with a_busy_bank("call steps") as client:
        account = client.grain(Account, "ada")
        await client.grain(Payer, "auditor").book_and_annotate(account)

        assert booked(await account.read(), "note") == [0, 1]
