"""Run one member of the demo cluster.

    python -m dbgrains.demo.member --redis redis://localhost:6379

It hosts counters until a signal arrives, then shuts down gracefully. With `--with-parent`, which `dbgrains demo` uses,
it also shuts down when its parent exits.
"""

import argparse
import asyncio
import socket
import sys
from pathlib import Path
from typing import Final

import structlog

from dbgrains.cluster.cluster import Cluster
from dbgrains.cluster.dedicated_member import code_of_failed_start, serve
from dbgrains.concurrency.event_loop import loop_factory
from dbgrains.config import RemoteConfig
from dbgrains.demo.members import CLUSTER, LOOKUPS, member_cluster
from dbgrains.errors import DbgrainsError
from dbgrains.testing.member_process import announce, parent_gone

READY_INTERVAL_S: Final = 1.0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m dbgrains.demo.member", description="Host counters.")
    parser.add_argument("--redis", metavar="URL")
    parser.add_argument("--postgres", metavar="URL")
    parser.add_argument("--cluster", default=CLUSTER)
    parser.add_argument("--lookup", choices=LOOKUPS, default="db", help="identity lookup")
    parser.add_argument("--node", default=None, help="prefix of the member ID; default: the host name")
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on; 0.0.0.0 is advertised by host name")
    parser.add_argument("--port", type=int, default=0)
    parser.add_argument(
        "--insecure", action="store_true", help="allow connections without TLS on a non-loopback address"
    )
    parser.add_argument("--hard-fence", choices=("kill", "off"), default=None, help="default: as its kinds need it")
    parser.add_argument("--ready-file", type=Path, default=None, help="touched every second while this is a member")
    parser.add_argument("--with-parent", action="store_true", help="announce, and leave when standard input ends")
    options = parser.parse_args()
    if options.redis is None and options.postgres is None:
        parser.error("give --redis, --postgres or both")
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))  # all levels, human-readable

    async def until(cluster: Cluster) -> None:
        tasks = []
        if options.ready_file:
            tasks.append(asyncio.create_task(_stay_ready(options.ready_file)))
        if options.with_parent:
            tasks.append(asyncio.create_task(parent_gone()))
            announce(member_id=cluster.system.id, address=cluster.system.address)
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    remote = RemoteConfig(
        host=options.host,
        port=options.port,
        advertised_host=socket.gethostname() if options.host == "0.0.0.0" else None,
        insecure=options.insecure,
    )
    cluster = member_cluster(
        options.redis,
        options.cluster,
        options.node,
        remote,
        options.lookup,
        postgres_url=options.postgres,
        hard_fence=options.hard_fence,
    )
    try:
        with asyncio.Runner(loop_factory=loop_factory()) as runner:
            return runner.run(serve(cluster, until=until if options.ready_file or options.with_parent else None))
    except DbgrainsError as error:
        print(f"This member could not start: {error}", file=sys.stderr)
        return code_of_failed_start(error)


async def _stay_ready(path: Path) -> None:
    """Touch `path` every second, as a heartbeat of the event loop.

    This does not use a worker thread: grains may occupy all of them, and a busy member would then look dead.
    """
    while True:
        path.touch()  # noqa: ASYNC240  it takes microseconds
        await asyncio.sleep(READY_INTERVAL_S)


if __name__ == "__main__":
    sys.exit(main())
