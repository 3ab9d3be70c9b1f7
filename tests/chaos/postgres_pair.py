"""A PostgreSQL primary with a synchronous standby, which can fail over any number of times."""

from __future__ import annotations

import shutil
from contextlib import ExitStack
from typing import Self

from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import free_port


class PostgresPair:
    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._primary, self._standby = stack.enter_context(_Server()), stack.enter_context(_Server())
            self._standby.stop()
            self._standby.start_as_standby_of(self._primary)
            self._stack = stack.pop_all()
        self.ports = [self._primary.port, self._standby.port]
        self.url = f"postgresql://postgres@{','.join(f'127.0.0.1:{port}' for port in self.ports)}/postgres"
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def fail_over(self) -> None:
        """Crash the primary, and swap the roles. Commits wait until the new standby has started."""
        self._primary.stop(crashes=True)
        self._primary, self._standby = self._standby, self._primary
        self._primary.promote()
        self._standby.start_as_standby_of(self._primary)


class _Server(PostgresServer):
    def __init__(self) -> None:
        self.port = free_port()
        network = ["listen_addresses=127.0.0.1", f"port={self.port}", "max_connections=100"]
        super().__init__(settings=[*network, "synchronous_standby_names=walreceiver", "wal_keep_size=64MB"])

    def promote(self) -> None:
        self._run("pg_ctl", "-D", "data", "-w", "promote")

    def start_as_standby_of(self, primary: _Server) -> None:
        shutil.rmtree(self._home / "data")
        source = f"postgresql://postgres@127.0.0.1:{primary.port}"
        self._run("pg_basebackup", "-d", source, "-D", "data", "--write-recovery-conf", "--checkpoint=fast", "-N")
        self.start()
