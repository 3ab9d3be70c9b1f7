"""The outcome of a call is stored only on the PostgreSQL timeline on which the call was sent."""

import asyncio
from contextlib import asynccontextmanager, suppress
from functools import wraps

import pytest

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, State, transaction, workflow
from dbgrains.state.loss_check import LossCheck
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.support.postgres_standby import PostgresPair
from tests.support.waiting import until

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(180)]


class Gate:
    def __init__(self):
        self.reached, self.opened = asyncio.Event(), asyncio.Event()
        self.count = 0

    async def enter(self):
        self.count += 1
        self.reached.set()
        await self.opened.wait()


class BusyError(GrainError):
    retryable = True


def delays_reply(method):
    @wraps(method)
    async def delayed(self):
        await method(self)
        await self.reply.enter()

    return delayed


class Account(Grain, transactional=False):
    balance = State(int, default=0)

    def __init__(self, commit: Gate, reply: Gate):
        self.commit, self.reply = commit, reply

    @delays_reply
    @transaction
    async def credit(self) -> None:
        await self.commit.enter()
        self.balance.value += 1

    async def refuse(self) -> None:
        await self.commit.enter()
        raise BusyError("try again")

    async def read(self) -> int:
        return self.balance.value


class Bank(Grain):
    @workflow
    async def pay(self, account: Account) -> None:
        await account.credit()

    @workflow
    async def insist(self, account: Account) -> None:
        await account.refuse()

    async def send(self, account: Account) -> None:
        await self.outbox.call(account.credit)


@pytest.fixture
def pair():
    with PostgresPair(synchronous=False, settings=["synchronous_commit=on"]) as pair:
        yield pair


@asynccontextmanager
async def open_shop(pair, commit, reply):
    with EmbeddedRedis(skip_quarantine=True) as redis:
        kinds = [Bank, Account.kind(lambda: Account(commit, reply))]
        async with Cluster("shop", kinds=kinds, redis=redis.url, postgres=pair.url) as shop:
            yield shop.grain(Bank, "bank", timeout=60), shop.grain(Account, "ada", timeout=60)


@pytest.mark.parametrize(("sender", "is_promoted"), [("run", True), ("queue", True), ("run", False)])
async def test_only_promotion_resends_call(pair, sender, is_promoted):
    commit, reply = Gate(), Gate()
    async with open_shop(pair, commit, reply) as (bank, account):
        run = await (bank.pay.start(account) if sender == "run" else bank.send(account))
        await commit.reached.wait()
        await asyncio.to_thread(pair.pause_replication)
        commit.opened.set()
        await reply.reached.wait()

        await asyncio.to_thread(pair.primary.stop)
        await asyncio.to_thread(pair.promote if is_promoted else pair.primary.start)
        reply.opened.set()
        await (run.result() if sender == "run" else until(lambda: reply.count > 1, 40))

        assert await account.read() == 1
        assert (reply.count > 1) is is_promoted


async def test_lost_run_resends_nothing(pair, monkeypatch):
    monkeypatch.setattr(LossCheck, "joined", lambda _: None)  # as if it were busy with other grains
    commit = Gate()
    async with open_shop(pair, commit, Gate()) as (bank, account):
        await asyncio.to_thread(pair.pause_replication)
        run = await bank.insist.start(account)
        await commit.reached.wait()
        await asyncio.to_thread(pair.primary.stop)
        await asyncio.to_thread(pair.promote)
        commit.opened.set()

        async def is_gone():
            with suppress(DbgrainsError):
                try:
                    await run.status()
                except GrainError as error:
                    return error.code == "run_not_found"

        await until(is_gone, 20)
        assert commit.count == 1
