"""A member of the previous release: python -m tests.multiprocess.jobs.job_member serve REDIS_URL"""

import sys
from collections.abc import Sequence

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, State, run
from tests.multiprocess.support.announce import announce_and_stay


class Parcel(Grain, transactional=False):
    steps = State(list[str], default_factory=list)

    async def send(self) -> None:
        await self.steps.save(["charged", "shipped"])

    async def results(self) -> list[str]:
        return self.steps.value


def parcels(redis_url: str, kinds: Sequence[type[Grain]] = (Parcel,)) -> Cluster:
    config = ClusterConfig(lease=LeaseConfig.fast(), request_timeout_s=30)
    return Cluster("parcels", kinds=kinds, redis=redis_url, config=config)


if __name__ == "__main__":
    sys.exit(run(parcels(sys.argv[2]), until=announce_and_stay))
