"""A member whose grains answer keyed calls with results and rejections. It runs on the previous release too."""

import sys
from typing import Any

from dbgrains import Cluster, ClusterConfig, Grain, GrainError, LeaseConfig, State, readonly, run
from dbgrains.testing.member_process import announce, parent_gone


class Card(Grain, transactional=True):
    points = State(int, default=0)
    vouchers = State(set[str], default=set())

    async def earn(self) -> int:
        self.points.value += 1
        return self.points.value

    async def issue(self, voucher: str) -> None:
        self.vouchers.value.add(voucher)

    async def redeem(self, voucher: str) -> None:
        """It has no result, so any stored answer that is not taken for an error would pass for a success."""
        if voucher not in self.vouchers.value:
            raise GrainError("no such voucher", code="declined")
        self.vouchers.value.remove(voucher)

    @readonly
    async def read(self) -> tuple[int, set[str]]:
        return self.points.value, self.vouchers.value


def cards(database: str, url: str, **options: Any) -> Cluster:
    config = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=10.0, margin_s=3.0, quarantine_s=10.0))
    return Cluster("cards", config=config, **{database: url}, **options)


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    database, url = sys.argv[1:]
    sys.exit(run(cards(database, url, kinds=[Card]), until=serve))
