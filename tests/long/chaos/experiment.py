"""Run rows: deploy the processes that they need, inject their faults, and check the traces of all processes."""

import asyncio
import shutil
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import groupby

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.long.chaos import (
    faults_of_members,
    faults_of_networks,
    faults_of_processes,
    faults_of_redis,
    faults_of_reminders,
    soaks,
)
from tests.long.chaos.deployment import CLIENTS, NODES, PAUSE_S, Deployment
from tests.long.chaos.judge import double_activations, lost_updates
from tests.long.chaos.member import DATABASE, Used, now
from tests.long.chaos.network import Network, what_is_missing
from tests.long.chaos.row import Outcome, Row, Stand
from tests.support.redis_deployments import ClusterServers, SentinelServers

ROWS = [
    *faults_of_members.ROWS,
    *faults_of_processes.ROWS,
    *faults_of_networks.ROWS,
    *faults_of_redis.ROWS,
    *faults_of_reminders.ROWS,
    *soaks.ROWS,
]
WARM_S = 1.5
ROWS_MAX = 6
"""In one deployment: its traces grow, and who reads them holds up the proxies, which are in the same process."""

SETTLED_S = 120.0
"""How long the processes get until they hold no more than before. A busy machine is slow to close, and what closes by
itself is no leak: only what stays is."""

DESCRIPTORS_MORE = 10
TASKS_MORE = 15
"""Beside those of links, which are opened when somebody first needs them."""

TASKS_PER_LINK = 4
LINKS_MAX = 4 * (len(NODES) - 1) + 2 * (CLIENTS + 1)
"""Two lanes to and from each other member, and two from each client."""

KIB_MORE = 24 * 1024


@asynccontextmanager
async def deploy(stand: Stand, lease: str, minutes: float, pause_s: float, lookup: str) -> AsyncIterator[Deployment]:
    """Start the processes of a deployment, under load."""
    async with AsyncExitStack() as stack:
        if stand == "sentinel":
            sentinel = await stack.enter_async_context(SentinelServers(down_after_s=0.5))
            deployment = Deployment(
                sentinel.url, redis_ports=[one.port for one in sentinel.sentinels], lease=lease, lookup=lookup
            )
            deployment.servers = sentinel
        elif stand == "redis cluster":
            nodes = await stack.enter_async_context(ClusterServers(replicas=1))
            deployment = Deployment(nodes.url, lease=lease, lookup=lookup)
            deployment.servers = nodes
        elif stand == "network":
            network = await stack.enter_async_context(Network(NODES))
            options = {"bind": f"127.0.0.1 {network.host}", "protected-mode": "no"}
            server = await stack.enter_async_context(EmbeddedRedis(options=options))
            deployment = Deployment(
                f"redis://{network.host}:{server.port}", network=network, lease=lease, lookup=lookup
            )
            deployment.servers = server
        elif stand == "server only":
            deployment = Deployment("")
            deployment.servers = await stack.enter_async_context(EmbeddedRedis())
            yield deployment
            return
        else:
            server = await stack.enter_async_context(EmbeddedRedis(persistent=stand == "redis with a file"))
            deployment = Deployment(
                server.url,
                redis_ports=[server.port],
                lease=lease,
                locks=stand == "locks",
                tls=stand == "tls",
                lookup=lookup,
            )
            deployment.servers = server
        deployment.minutes, deployment.pause_s = minutes, pause_s
        stack.callback(shutil.rmtree, deployment.folder, ignore_errors=True)
        await stack.enter_async_context(deployment)
        await deployment.quiet(WARM_S)
        yield deployment


async def experiment(deployment: Deployment, row: Row) -> Outcome:
    """One row in a deployment that may have seen others."""
    outcome = Outcome()
    if row.stand == "server only":
        await row.run(deployment, outcome)
        return outcome
    began = now()
    before = {node: await deployment.usage(node) for node in NODES}
    await row.run(deployment, outcome)
    await deployment.quiet(0.5)
    effects = [effect for effect in deployment.effects() if effect.at >= began]
    outcome.none_of("double activations", double_activations(effects), in_each_row=True)
    if row.keeps_state:
        lost = lost_updates([call for call in deployment.calls() if call.ended >= began])
        outcome.none_of("lost acknowledged writes", lost, in_each_row=True)
    outcome.none_of("leaks", await _leaks(deployment, before, row.new_tasks), in_each_row=True)
    return outcome


async def experiments(
    rows: Iterable[Row], lease: str, minutes: float = 1.0, pause_s: float = PAUSE_S, lookup: str = DATABASE
) -> AsyncIterator[tuple[Row, Outcome]]:
    """Rows with the same setup run in sequence on one deployment, which is replaced after a failure."""
    for stand, group in groupby(sorted(rows, key=lambda row: row.stand), key=lambda row: row.stand):
        waiting, missing = [], what_is_missing() if stand == "network" else None
        for row in group:
            if why_not := missing or row.why_not_with(lookup):
                outcome = Outcome()
                outcome.saw("not run", why_not)
                yield row, outcome
            else:
                waiting.append(row)
        while waiting:
            async with deploy(stand, lease, minutes, pause_s, lookup) as deployment:
                for _ in range(min(ROWS_MAX, len(waiting))):
                    row = waiting.pop(0)
                    try:
                        outcome = await experiment(deployment, row)
                    except Exception as error:  # noqa: BLE001  a row that cannot be run is a row that failed
                        outcome = Outcome()
                        outcome.is_so("could be run", holds=False, value=f"{type(error).__name__}: {error!s:.3000}")
                    yield row, outcome
                    if not outcome.holds or not row.keeps_state:
                        break


async def _leaks(deployment: Deployment, before: dict[str, Used], new_tasks: int) -> list[str]:
    """Growth in the members' resource usage, after they had time to clean up. New processes are skipped."""
    deadline = now() + SETTLED_S
    while True:
        found = []
        for node in NODES:
            used, was = await deployment.usage(node), before[node]
            if used.member != was.member:
                continue
            links = used.links - was.links
            for what, more, limit in (
                ("descriptors", used.descriptors - was.descriptors - links, DESCRIPTORS_MORE),
                ("tasks", used.tasks - was.tasks - TASKS_PER_LINK * links - new_tasks, TASKS_MORE),
                ("links than there are ways", used.links - LINKS_MAX, 0),
                ("KiB", used.kib - was.kib, KIB_MORE),
            ):
                if more > limit:
                    found.append(f"{node}: {more} {what} more{_what_is_new(was, used) if what == 'tasks' else ''}")
        if not found or now() > deadline:
            return found
        await asyncio.sleep(0.5)


def _what_is_new(was: Used, used: Used) -> str:
    more = {name: count - was.names.get(name, 0) for name, count in used.names.items()}
    return f": {', '.join(f'{count} {name}' for name, count in sorted(more.items()) if count > 0)}"
