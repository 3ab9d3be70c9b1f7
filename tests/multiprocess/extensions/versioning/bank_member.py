"""A member with one database, for 0.4.0 and later.

python -m tests.multiprocess.extensions.versioning.bank_member serve|store DATABASE URL

DATABASE is `redis` or `postgres`. With `store`, the member first stores a run in each state, for a later release.
"""

import asyncio
import sys
from contextlib import suppress
from datetime import timedelta

import dbgrains
from dbgrains import Cluster, ClusterConfig, Grain, GrainError, State, Topics, readonly, run, transaction, workflow
from dbgrains.testing.member_process import announce, parent_gone
from tests.multiprocess.extensions.versioning import cards, loans
from tests.released.class_options import NOT_TRANSACTIONAL
from tests.released.packages import VERSIONS
from tests.support.waiting import until

DAY = timedelta(days=1)

STORED_STATES = {
    "waiting": "waiting",
    "blocked": "blocked",
    "cancelled": "cancelled",
    "compensating": "waiting",
    "done": "done",
    "failed": "failed",
}
"""The state in which `store` leaves the run of each account."""


class Account(Grain, **NOT_TRANSACTIONAL):
    balance = State(int, default=0, index=True)

    @transaction
    async def add(self, cents: int) -> int:
        self.balance.value += cents
        await self.outbox.publish(f"balances/{self.context.identity}", self.balance.value)
        return self.balance.value

    @readonly
    async def get(self) -> int:
        return self.balance.value


async def release() -> str:
    return dbgrains.__version__


async def unreleased_version() -> str:
    if dbgrains.__version__ in VERSIONS:
        raise ConnectionError("the next deployment fixes this")
    return dbgrains.__version__


class Payment(Grain):
    @workflow
    async def pay(self, account: Account, cents: int) -> list[str]:
        """Return the releases that ran a step and a child before the approval, and a step after it."""
        before = await asyncio.gather(workflow.step("open", release), self.screen())
        await account.add(-cents)
        if self.context.identity == "blocked" and dbgrains.__version__ in VERSIONS:
            raise ValueError("a bug that the next deployment fixes")
        try:
            if not await workflow.wait("approval", bool, timeout=DAY):
                raise GrainError("declined", code="declined")
        except BaseException:
            await account.add(cents)
            if self.context.identity == "compensating":
                await workflow.wait("goodwill", bool, timeout=DAY)
                await account.add(5)
            raise
        return [*before, await workflow.step("close", release)]

    @workflow
    async def screen(self) -> str:
        await asyncio.sleep(0.01)
        return await workflow.step("screen", release)

    @workflow
    async def renew(self) -> str:
        """Start this same run, which only 0.4.0 allows, and then fail in a step until the upgrade."""
        await self.renew.options(key="current").start()
        return await workflow.options(attempts=1).step("renew", unreleased_version)


def bank(database, url, *, client=False):
    return Cluster(
        "bank",
        kinds=[] if client else [Account.kind(keep_keys=DAY), Payment, cards.Card.kind(keep_keys=DAY), loans.Loans],
        config=ClusterConfig(request_timeout_s=60),
        extensions=[Topics(keep={"balances/*": DAY})],
        client=client,
        **{database: url},
    )


def payment(cluster, name):
    return cluster.grain(Payment, name).pay.options(key="rent")


def renewal(cluster):
    return cluster.grain(Payment, "ada").renew.options(key="current")


async def deposit(cluster, name, key):
    return await cluster.grain(Account, name, idempotency_key=key).add(100)


async def wait_for_run(cluster, name, state, *, balance):
    async def reached():
        account, started = cluster.grain(Account, name), payment(cluster, name).run
        return await account.get() == balance and (await started.status()).state == state

    await until(reached, timeout=60)


async def start_payment(cluster, name):
    """Deposit 100, and start a run that debits 30."""
    await deposit(cluster, name, "salary")
    return await payment(cluster, name).start(cluster.grain(Account, name), 30)


async def store_run(cluster, name):
    started = await start_payment(cluster, name)
    await wait_for_run(cluster, name, "blocked" if name == "blocked" else "waiting", balance=70)
    if name in ("cancelled", "compensating"):
        await started.cancel()
    elif name != "waiting":
        await started.signal("approval", name != "failed")
    refunded = name in ("cancelled", "compensating", "failed")
    await wait_for_run(cluster, name, STORED_STATES[name], balance=100 if refunded else 70)


async def store(cluster):
    await asyncio.gather(*(store_run(cluster, name) for name in STORED_STATES))
    job_statement = ""
    if dbgrains.__version__ == "0.4.0":
        with suppress(GrainError):
            await renewal(cluster)()
    else:
        await cards.store(cluster)
        if sys.argv[2] == "postgres":
            job_statement = cards.job_statement(cluster)
    if hasattr(workflow, "limit"):
        await loans.store(cluster)
    announce(job_statement=job_statement)
    await parent_gone()


async def serve(_):
    announce(release=dbgrains.__version__)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(bank(*sys.argv[2:]), until={"serve": serve, "store": store}[sys.argv[1]]))
