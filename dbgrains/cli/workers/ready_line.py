"""The line that `dbgrains run --dev` prints when all workers have joined.

The supervisor never imports the application, so each worker reports which cluster and database it uses.
"""

import os
import shlex
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Self
from urllib.parse import urlsplit

import msgspec

from dbgrains.backends.redis.client.url import SingleServer
from dbgrains.backends.redis.membership import RedisProvider
from dbgrains.cli.observer import CLUSTER_VARIABLE, PROGRAM_VARIABLE, REDIS_VARIABLE
from dbgrains.cli.output import counted
from dbgrains.cluster.cluster import Cluster


class ReadyReport(msgspec.Struct, frozen=True):
    """The message that a worker sends to its supervisor after it has joined."""

    cluster: str
    is_reachable: bool
    has_own_state_store: bool
    local_redis_port: int | None
    """The port of the Redis on this machine, if that is all that a client needs to find the members."""

    @classmethod
    def of(cls, cluster: Cluster) -> Self:
        provider, port = cluster.provider, None
        if isinstance(provider, RedisProvider) and isinstance(provider.deployment, SingleServer):
            server = provider.deployment.target
            if server.scheme == "redis" and server.is_loopback and not (server.db or server.password):
                port = server.port
        return cls(cluster.name, provider is not None, cluster.states is not None, port)

    def send(self, pipe: int) -> None:
        with suppress(BrokenPipeError):  # the supervisor has exited
            os.write(pipe, msgspec.json.encode(self))
        os.close(pipe)


@dataclass(frozen=True)
class ReadyLine:
    """Shows the variables that other commands need. It never shows the application's URLs, which may hold secrets."""

    program: str
    dev_url: str
    data: str
    """A note on where the server at `dev_url` stores its data."""

    def show(self, workers: int, encoded_report: bytes) -> None:
        report = msgspec.json.decode(encoded_report, type=ReadyReport)
        status = counted(workers, "member")
        if not report.is_reachable:
            advice = f'To connect from other processes, add redis=os.environ["{REDIS_VARIABLE}"] to Cluster(...)'
        elif report.local_redis_port == urlsplit(self.dev_url).port:
            status += "" if report.has_own_state_store else f", {self.data}"
            name = shlex.quote(report.cluster)
            advice = f"To connect: export {REDIS_VARIABLE}={self.dev_url} {CLUSTER_VARIABLE}={name}"
        else:
            status += ", with the application's own database settings"
            advice = f"To connect: export {PROGRAM_VARIABLE}={shlex.quote(self.program)}"
        sys.stderr.write(f"Ready: {status}. {advice}\n")  # one write, because the members log to the same stream
