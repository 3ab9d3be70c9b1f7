"""A healthy application with a workflow and expected errors. It also runs on the previous release."""

import sys

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, State, run, transaction, workflow
from dbgrains.testing.member_process import announce, parent_gone


class Account(Grain, transactional=False):
    balance = State(int, default=100)

    @transaction
    async def withdraw(self, amount: int) -> None:
        if amount > self.balance.value:
            raise GrainError("the balance is too low", code="insufficient")
        self.balance.value -= amount

    @workflow
    async def pay(self, amount: int) -> None:
        await self.withdraw(amount)


class Loan(Grain, transactional=False):
    debt = State(int, default=0)

    async def read(self) -> int:
        return self.debt.value


def bank(redis, *, client=False):
    return Cluster(
        "bank", redis=redis, kinds=[Account, Loan], config=ClusterConfig(request_timeout_s=60), client=client
    )


async def serve(cluster):
    announce()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(bank(sys.argv[1]), until=serve))
