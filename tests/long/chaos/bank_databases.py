"""The bank's replicated databases, with the same two operations: a failover that loses writes, and a copy.

Every method blocks. Afterwards the database is replicated as before, so the operations can be repeated.
"""

import shutil
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from redis import Redis

from dbgrains.testing.redis_server import RedisServer
from tests.support.postgres_standby import PostgresPair, Server
from tests.support.redis_deployments import SentinelServers

_SYNC_AT_ONCE = {"repl-diskless-sync-delay": 0}


class BankRedis(SentinelServers):
    """One of two replicas confirms a write, so the other one can lag."""

    def __init__(self) -> None:
        super().__init__(replicas=2, down_after_s=2, options=_SYNC_AT_ONCE)

    @property
    def ports(self) -> list[int]:
        return [server.port for server in (*self.sentinels, *self.servers)]

    def start_lagging(self) -> None:
        """Disconnect a replica. It has every write so far."""
        primary = self.primary()
        self._lagging = next(server for server in self.servers if server is not primary)
        with Redis(host="127.0.0.1", port=primary.port, socket_timeout=None) as connection:
            connection.incr("writes before a lag")  # WAIT covers only the writes up to its own connection's last
            assert connection.wait(2, 30_000) == 2, "a replica does not catch up"
        self._lagging.reply_to("CONFIG", "SET", "masteruser", "nobody", "masterauth", "wrong")
        self._lagging.reply_to("CLIENT", "KILL", "TYPE", "master")

    def promote_lagging(self) -> None:
        """Crash the primary and the replica that is up to date."""
        primary, crashed = self.primary(), [server for server in self.servers if server is not self._lagging]
        for server in crashed:
            server.kill()
        self._lagging.reply_to("CONFIG", "SET", "masteruser", "", "masterauth", "")
        self.wait_for_promotion(primary)
        with ThreadPoolExecutor() as threads:  # `take_back` waits for all replicas
            list(threads.map(self.take_back, crashed))

    @contextmanager
    def copy(self) -> Iterator[str]:
        """Yield the URL of a server that has loaded a snapshot, and has a replica to confirm its writes."""
        primary = self.primary()
        primary.reply_to("BGSAVE")  # SAVE would block a large database until the Sentinels replace it
        while "rdb_bgsave_in_progress:1" in primary.reply_to("INFO", "persistence"):
            time.sleep(0.05)
        with tempfile.TemporaryDirectory(prefix="dbgrains-copy-") as folder:
            shutil.copy(Path(primary.reply_to("CONFIG", "GET", "dir")[1], "dump.rdb"), folder)
            with (
                RedisServer(options={"dir": folder, **_SYNC_AT_ONCE}) as server,
                RedisServer(options={"replicaof": f"127.0.0.1 {server.port}"}),
            ):
                yield server.url


class BankPostgres(PostgresPair):
    """The standby is synchronous, except while it lags."""

    def start_lagging(self) -> None:
        """Disconnect the standby. It has every write so far."""
        self.primary.configure("synchronous_commit", "local")  # the standby does not get this setting
        self.pause_replication()

    def promote_lagging(self) -> None:
        self.fail_over()

    @contextmanager
    def copy(self) -> Iterator[str]:
        """Yield the URL of a physical clone, which has even the original's system identifier."""
        with Server(["cluster_name=clone"]) as server:  # with this name, it cannot be the synchronous standby
            server.restart_as_standby_of(self.primary)
            server.promote()
            yield server.url
