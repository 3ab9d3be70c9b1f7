"""The application of the backlog benchmarks, and a member process that runs it with default settings."""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any, Final

from dbgrains import Cluster, Grain, RemoteConfig, State, workflow
from dbgrains.core.cluster.internals import internals
from dbgrains.jobs.queue.messages import QUEUE_KIND
from dbgrains.run import run
from dbgrains.testing.member_process import announce, parent_gone

CLUSTER: Final = "backlog"
STEPS_MAX: Final = 200
LEASE_CHECK_S: Final = 0.05


class Account(Grain, transactional=True):
    balance = State(int, default=0)

    async def deposit(self, cents: int) -> None:
        self.balance.value += cents


async def charge(held_bytes: int, duration_s: float) -> int:
    """Hold memory while waiting for a provider."""
    document = b"x" * held_bytes  # zeros would not be resident
    await asyncio.sleep(duration_s)
    return len(document)


class Subscription(Grain):
    @workflow
    async def renew(self, delay_s: float, held_bytes: int, step_s: float) -> int:
        await asyncio.sleep(delay_s)
        return await workflow.step("charge", charge, held_bytes, step_s)

    @workflow(steps_max=STEPS_MAX)
    async def renew_limited(self, delay_s: float, held_bytes: int, step_s: float) -> int:
        await asyncio.sleep(delay_s)
        return await workflow.step("charge", charge, held_bytes, step_s)


def cluster_of(database: dict[str, Any], *, client: bool = False) -> Cluster:
    kinds = [Account, Subscription]
    return Cluster(CLUSTER, kinds=kinds, remote=RemoteConfig.bind_to_localhost(), client=client, **database)


async def _record_lapses(cluster: Cluster, path: Path) -> None:
    """Append a line whenever the lease suspends this member's queues. A file outlives a member that is killed."""
    was_valid = True
    while True:
        is_valid = not any(cell.is_fenced() for cell in internals(cluster).hosted_kinds[QUEUE_KIND].active.values())
        if was_valid and not is_valid:
            with path.open("a") as lapses:
                print(cluster.member_id, file=lapses)
        was_valid = is_valid
        await asyncio.sleep(LEASE_CHECK_S)


def main(database_json: str, lapses_path: str) -> int:
    async def until(cluster: Cluster) -> None:
        announce()
        async with asyncio.TaskGroup() as tasks:
            recording = tasks.create_task(_record_lapses(cluster, Path(lapses_path)))
            await parent_gone()
            recording.cancel()

    return run(cluster_of(json.loads(database_json)), until=until)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
