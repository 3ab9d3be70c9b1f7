"""A member whose transactions stall until SIGCONT:

python -m tests.multiprocess.core.cluster.stalled_member DATABASES_JSON

It credits two accounts from each of the `SOURCES`. One credit stalls before its commit, and the other after its commit,
so that it is not acknowledged. The member announces itself when all have stalled.
"""

import asyncio
import json
import signal
import sys
from datetime import timedelta
from functools import wraps

from dbgrains import Cluster, ClusterConfig, Grain, State, Topics, transaction, workflow
from dbgrains.testing.member_process import announce, parent_gone
from tests.support.waiting import until

SOURCES = ("key", "job", "reminder", "workflow", "topic")
STAGES = ("uncommitted", "committed")
ACCOUNTS = [f"{source}-{stage}" for source in SOURCES for stage in STAGES]
PATIENCE_S = 90
DAY = timedelta(days=1)

stalled_tokens = {}
resumed = asyncio.Event()


async def stall(account, stage):
    if __name__ == "__main__" and account.context.identity.endswith(f"-{stage}"):
        stalled_tokens[account.context.identity] = account.context.token
        await resumed.wait()


def stalls_after_commit(method):
    @wraps(method)
    async def wrapper(self, *arguments):
        await method(self, *arguments)
        await stall(self, "committed")

    return wrapper


class Account(Grain, transactional=False):
    credits = State(list[int], default_factory=list)
    """The fencing token of the activation that applied each credit."""

    @stalls_after_commit
    @transaction
    async def credit(self) -> None:
        self.credits.value.append(self.context.token)
        await stall(self, "uncommitted")

    @stalls_after_commit
    @transaction
    async def on_receive(self, message: str) -> None:
        if message == "credit":
            self.credits.value.append(self.context.token)
            await stall(self, "uncommitted")

    @transaction
    async def remind(self) -> None:
        await self.reminders.set("credit", self.credit, after=timedelta(seconds=1))

    @workflow
    async def pay(self) -> None:
        await self.credit()

    async def read(self) -> list[int]:
        return self.credits.value


def bank(databases):
    return Cluster(
        "bank",
        kinds=[Account.kind(keep_keys=DAY)],
        extensions=[Topics(keep=dict.fromkeys([*STAGES, "news"], DAY))],
        config=ClusterConfig(request_timeout_s=PATIENCE_S),
        **databases,
    )


async def credit_with_key(cluster, stage):
    await cluster.grain(Account, f"key-{stage}", idempotency_key="rent").credit()


async def main(databases):
    asyncio.get_running_loop().add_signal_handler(signal.SIGCONT, resumed.set)
    async with bank(databases) as cluster:
        jobs, runs = [], []
        for stage in STAGES:
            accounts = {source: cluster.grain(Account, f"{source}-{stage}") for source in SOURCES}
            await accounts["reminder"].remind()
            jobs.append(await cluster.outbox.options().call(accounts["job"].credit))
            runs.append((await accounts["workflow"].pay.start()).id)
            await cluster.subscribe(stage, accounts["topic"], guarantee="at_least_once")
            await cluster.publisher().publish(stage, "credit")
        calls = asyncio.gather(*(credit_with_key(cluster, stage) for stage in STAGES), return_exceptions=True)
        await until(lambda: len(stalled_tokens) == len(ACCOUNTS), PATIENCE_S)
        announce(jobs=jobs, runs=runs, tokens=stalled_tokens)

        await asyncio.wait([calls, asyncio.create_task(parent_gone())], return_when=asyncio.FIRST_COMPLETED)


if __name__ == "__main__":
    asyncio.run(main(json.loads(sys.argv[1])))
