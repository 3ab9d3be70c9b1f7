"""An account has a long ledger and long terms, and is exported with its program."""

import asyncio

from dbgrains import Grain, State, StateList
from tests.released.programs._export import cluster_with, readable_after_fill


class Account(Grain, transactional=True):
    terms = State(list[str])
    ledger = StateList(int, maxlen=1000)

    async def fill(self) -> None:
        self.terms.value = ["x" * 2000] * 60
        await self.ledger.extend(range(120))


def cluster():
    return cluster_with(Account)


if __name__ == "__main__":
    readable = asyncio.run(readable_after_fill(Account, "export_json"))
    print(sum(map(len, readable["terms"])), len(readable["ledger"]))
