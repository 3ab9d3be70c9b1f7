"""Members as workers of `dbgrains run`, with fast failover, and the faults that could cause a wrong proof of death."""

import os
import random
import shlex
import shutil
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

import psutil

from dbgrains import Cluster
from dbgrains.testing.member_process import MemberProcess, announce
from tests.long.chaos.deployment import STARTING_S, Deployment
from tests.long.chaos.drawn_faults import Fault
from tests.long.chaos.member import cluster_of, parser
from tests.long.chaos.proxy import Way
from tests.support.waiting import until

WORKERS = 2


class Announcement:
    async def start(self, cluster: Cluster) -> None:
        announce(member_id=cluster.member_id)

    async def stop(self) -> None:
        pass


def cluster() -> Cluster:
    """The application that each worker loads."""
    member = cluster_of(parser().parse_args(shlex.split(os.environ["CHAOS_ARGUMENTS"])))
    member.extensions = (*member.extensions, Announcement())
    return member


class SupervisedDeployment(Deployment):
    """Each node is a supervisor with its workers. All share one lock directory."""

    def __init__(self, url: str, **options) -> None:
        super().__init__(url, nodes=("a", "b"), **options)

    async def _start_once(self, node: str) -> MemberProcess:
        environment = {
            "CHAOS_ARGUMENTS": shlex.join(self.arguments(node)),
            "DBGRAINS_PROCESS_LOCK_FOLDER": str(self.folder / "locks"),
        }
        command = ("dbgrains", "run", f"{__name__}:cluster", f"--workers={WORKERS}")
        return await MemberProcess.start(*command, environment=environment, ready_timeout_s=STARTING_S)


async def _draw_node(deployment: Deployment, draw: random.Random) -> tuple[str, list[psutil.Process]]:
    """Return a node and its workers, once all have joined."""
    node = draw.choice(deployment.nodes)
    supervisor = psutil.Process(deployment.members[node].pid)

    def has_joined() -> bool:
        listed = [member for member in deployment.client.members if member.id.startswith(f"{node}.")]
        return len(listed) == len(supervisor.children()) == WORKERS

    await until(has_joined, timeout=STARTING_S)
    return node, supervisor.children()


def _replace_with_copy(path: Path) -> None:
    Path(shutil.copy2(path, path.with_suffix(".copy"))).replace(path)


async def _worker_killed(deployment: Deployment, draw: random.Random) -> str:
    node, workers = await _draw_node(deployment, draw)
    with suppress(psutil.NoSuchProcess):
        draw.choice(workers).kill()
    return node


async def _worker_frozen(deployment: Deployment, draw: random.Random) -> str:
    node, workers = await _draw_node(deployment, draw)
    worker, seconds = draw.choice(workers), draw.uniform(1, deployment.lease.ttl_s + 3)
    with suppress(psutil.NoSuchProcess):
        worker.suspend()
        try:
            await deployment.quiet(seconds)
        finally:
            worker.resume()
    return f"{node}, {seconds:.1f} s"


async def _locks_damaged(damage: Callable[[Path], None], deployment: Deployment, draw: random.Random) -> str:
    """Cut a node off from the database too, so that its workers would keep running after a wrong proof."""
    node, _ = await _draw_node(deployment, draw)
    deployment.redis[node].set(Way.CUT)
    for path in list(deployment.folder.glob("locks/*.lock")):
        if f'"{node}.' in path.read_text():
            damage(path)
    await deployment.quiet(deployment.lease.ttl_s / 2)
    deployment.redis[node].set(Way.OPEN)
    return node


async def _supervisor_killed(deployment: Deployment, draw: random.Random) -> str:
    node, _ = await _draw_node(deployment, draw)
    deployment.members[node].kill()
    await deployment.members[node].wait(STARTING_S)  # also for its workers, which share its output
    return node


async def _container_killed(deployment: Deployment, draw: random.Random) -> str:
    node, workers = await _draw_node(deployment, draw)
    for process in (deployment.members[node], *workers):
        with suppress(psutil.NoSuchProcess):
            process.kill()
    return node


WORKER_FAULTS = (
    Fault("a worker is killed", _worker_killed),
    Fault("a worker is frozen", _worker_frozen),
    Fault("lock files are deleted", partial(_locks_damaged, Path.unlink)),
    Fault("lock files are replaced with copies", partial(_locks_damaged, _replace_with_copy)),
    Fault("a supervisor is killed", _supervisor_killed),
    Fault("a supervisor is killed with its workers", _container_killed),
)
