"""A member that any version with reminders can run: python -m tests.multiprocess.mail_member REDIS_URL"""

from __future__ import annotations

import json
import sys

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, run
from dbgrains.testing.member_process import parent_gone

NAME = "mails"


class Customer(Grain):
    """Has a method that could also be called without its argument."""

    written = State(list[str], default_factory=list)

    async def write(self, subject: str = "nothing") -> None:
        await self.written.save([*self.written.value, subject])

    async def read(self) -> list[str]:
        return self.written.value


def mails(redis: str) -> Cluster:
    """The cluster object of each member."""
    return Cluster(NAME, kinds=[Customer], redis=redis, config=ClusterConfig(lease=LeaseConfig.fast()))


async def announce_and_stay(cluster: Cluster) -> None:
    facts = {"member_id": cluster.system.id}
    sys.stdout.write(json.dumps({"dbgrains announces": facts}) + "\n")  # `announce` of e41f445 writes another line
    sys.stdout.flush()
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(mails(sys.argv[1]), until=announce_and_stay))
