"""A member whose grains are deleted after keyed calls. It runs on the previous release too."""

import sys
from typing import Any

from dbgrains import Cluster, ClusterConfig, Grain, LeaseConfig, StateList, readonly, run
from dbgrains.testing.member_process import announce, parent_gone


class Notebook(Grain, transactional=True, listed=True):
    notes = StateList(str, maxlen=10)

    async def write(self, note: str) -> int:
        await self.notes.append(note)
        return len(self.notes)

    async def discard(self) -> None:
        await self.forget()

    @readonly
    async def read(self) -> list[str]:
        return self.notes[:]


def notebooks(database: str, url: str, **options: Any) -> Cluster:
    config = ClusterConfig(request_timeout_s=60, lease=LeaseConfig(ttl_s=10.0, margin_s=3.0, quarantine_s=10.0))
    return Cluster("notebooks", config=config, **{database: url}, **options)


async def serve(cluster: Cluster) -> None:
    announce(member_id=cluster.system.id)
    await parent_gone()


if __name__ == "__main__":
    sys.exit(run(notebooks(*sys.argv[1:], kinds=[Notebook.kind(keep_keys=86_400)]), until=serve))
