"""Counts the function calls and database requests of each operation. `make counts` runs it.

With a database as its argument, it prints those counts as JSON. Without one, it rewrites the file for both.

One caller runs an operation many times, and each run is counted alone. Background work, such as a lease's renewal, only
adds to a sample. So the smallest sample is the operation's own cost, however busy the machine is.
"""

import asyncio
import json
import logging
import sys
from contextlib import contextmanager
from pathlib import Path
from profiling import tracing
from unittest.mock import patch

import asyncpg
import structlog
import uvloop

from dbgrains import Cluster, ClusterConfig, LeaseConfig
from dbgrains.backends.redis.client.command_queue import CommandQueue
from dbgrains.config import RemoteConfig
from dbgrains.core.activation.methods.call_checks import FIRST_CALLS
from tests.architecture.counts.operations import KINDS, NAMES, WITH_LATER_WORK, Operations
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.support.postgres_quarantine import skip_quarantine

FILE = Path(__file__).parents[3] / "benchmarks" / "counts.json"

SAMPLES = 80

QUIET_S = 0.02
"""An operation's later work has ended once the database gets no request for this long."""

CONFIG = ClusterConfig(
    request_timeout_s=60,
    activation_timeout_s=60,
    lease=LeaseConfig(ttl_s=20, renew_interval_s=4, margin_s=6, gap_s=6, quarantine_s=20, storage_timeout_s=3.9),
)
"""A busy machine must not make a call time out, or a lease expire."""


class Requests:
    """The commands for Redis, and the writes to PostgreSQL's sockets."""

    count = 0

    @contextmanager
    def counting(self):
        send, connect = CommandQueue.send, asyncpg.protocol.Protocol.connection_made

        def counted(function):
            def call(*arguments):
                self.count += 1
                return function(*arguments)

            return call

        class Transport:
            def __init__(self, real):
                self._real, self.write, self.writelines = real, counted(real.write), counted(real.writelines)

            def __getattr__(self, name):
                return getattr(self._real, name)

        with (
            patch.object(CommandQueue, "send", counted(send)),
            patch.object(asyncpg.protocol.Protocol, "connection_made", lambda own, real: connect(own, Transport(real))),
        ):
            yield self

    async def until_quiet(self):
        before = None
        while before != self.count:
            before = self.count
            await asyncio.sleep(QUIET_S)


async def sample(operation, number, requests):
    before = requests.count
    with tracing.Profile() as profile:
        await operation(number)
        if operation.__name__ in WITH_LATER_WORK:
            await requests.until_quiet()
    return sum(entry.callcount for entry in profile.getstats()), requests.count - before


async def count(database, url):
    if database == "postgres":
        await skip_quarantine(url, "counts")
    settings = {"kinds": KINDS, "config": CONFIG, "remote": RemoteConfig.bind_to_localhost(), database: url}
    counts = {}
    with Requests().counting() as requests:
        async with Cluster("counts", **settings) as member, Cluster("counts", client=True, **settings) as client:
            operations = Operations(member, client)
            await operations.prepare()
            own_calls, _ = await sample(operations.nothing, 0, requests)
            for name in NAMES:
                operation = getattr(operations, name)
                for number in range(FIRST_CALLS):  # a member checks these for mistakes
                    await operation(number)
                await requests.until_quiet()
                samples = [await sample(operation, FIRST_CALLS + number, requests) for number in range(SAMPLES)]
                calls, sent = map(min, zip(*samples, strict=True))
                counts[name] = {"function_calls": calls - own_calls, "database_requests": sent}
    return counts


def measure(database):
    with server_url(database) as url:
        return uvloop.run(count(database, url))


if __name__ == "__main__":
    structlog.configure(wrapper_class=structlog.make_filtering_bound_logger(logging.CRITICAL))
    if len(sys.argv) > 1:
        json.dump(measure(sys.argv[1]), sys.stdout)
    else:
        FILE.write_text(json.dumps({database: measure(database) for database in DATABASES}, indent=2) + "\n")
