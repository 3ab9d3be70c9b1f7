"""A member whose jobs insert receipts. It also runs on 0.5.0.

python -m tests.multiprocess.jobs.receipts POSTGRES_URL
"""

import sys

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, run, transaction
from tests.multiprocess.support.announce import announce_and_stay


class Till(Grain, transactional=False):
    issued = State(int, default=0)

    @transaction
    async def issue(self, order: int) -> None:
        self.issued.value += 1
        async with transaction(self) as tx:
            await (await tx.connection()).execute("INSERT INTO receipts VALUES ($1)", order)


if __name__ == "__main__":
    config = ClusterConfig(lease=LeaseConfig.fast())
    sys.exit(run(Cluster("shop", kinds=[Till], postgres=sys.argv[1], config=config), until=announce_and_stay))
