"""A member process whose grains note how late their reminders come.

`python -m benchmarks.jobs.reminder_member --redis URL --cluster NAME --node NAME` runs until its parent exits.
"""

import argparse
import sys
import time
from array import array
from datetime import datetime
from functools import cache
from typing import Final

from dbgrains import Cluster, Grain
from dbgrains.config import ClusterConfig, LeaseConfig, RemoteConfig
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone

DELAYS_S: Final = array("d")
"""Of all calls of this process: from the due time to the first line of the method."""


class Bell(Grain):
    """Notes how late its reminders come."""

    async def ring(self, due: datetime) -> None:
        """The reminder."""
        DELAYS_S.append(time.time() - due.timestamp())


class Register(Grain):
    """Tells what the bells of one process have noted."""

    async def count(self) -> int:
        """Number of calls."""
        return len(DELAYS_S)

    async def processor_s(self) -> float:
        """CPU time that the process has used."""
        return time.process_time()

    async def take(self) -> bytes:
        """Delays of these calls, as doubles; forgets them."""
        delays = DELAYS_S.tobytes()
        del DELAYS_S[:]
        return delays


@cache
def register_of(node: str) -> type[Register]:
    """The kind of register that only this node hosts."""

    class RegisterOfNode(Register, kind=f"register-{node}"):
        """Finds its member by its kind."""

    return RegisterOfNode


def reminder_cluster(redis_url: str, name: str, *, node: str | None = None) -> Cluster:
    """The cluster object of a member, or of a client if there is no `node`."""
    return Cluster(
        name,
        kinds=[] if node is None else [Bell, register_of(node)],
        redis=redis_url,
        remote=RemoteConfig.bind_to_localhost(),
        config=ClusterConfig(node_name=node, lease=LeaseConfig(quarantine_s=5.0)),
        client=node is None,
    )


def main() -> int:
    """The command line."""
    parser = argparse.ArgumentParser(prog="python -m benchmarks.jobs.reminder_member")
    parser.add_argument("--redis", required=True)
    parser.add_argument("--cluster", required=True)
    parser.add_argument("--node", required=True)
    options = parser.parse_args()

    async def until(cluster: Cluster) -> None:
        announce(member_id=cluster.member_id)
        await parent_gone()

    return run(reminder_cluster(options.redis, options.cluster, node=options.node), until=until)


if __name__ == "__main__":
    sys.exit(main())
