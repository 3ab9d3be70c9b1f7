"""A real PostgreSQL primary with a streaming standby.

Every method blocks: use `asyncio.to_thread` while a cluster is running.
"""

import os
import shutil
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager, suppress

from dbgrains.testing.postgres_server import PostgresServer, binaries
from dbgrains.testing.redis_server import free_port


class PostgresPair:
    """A `primary` and its `standby`, which can fail over any number of times. `url` lists both hosts."""

    def __init__(self, *, synchronous=True, settings=()):
        self._settings = ["synchronous_standby_names=walreceiver", *settings] if synchronous else settings

    def __enter__(self):
        with ExitStack() as stack:
            self.primary = stack.enter_context(Server(self._settings))
            self.standby = stack.enter_context(Server(self._settings))
            self.rebuild_standby()
            self._stack = stack.pop_all()
        self.ports = [self.primary.port, self.standby.port]
        self.url = f"postgresql://postgres@{','.join(f'127.0.0.1:{port}' for port in self.ports)}/postgres"
        return self

    def __exit__(self, *_):
        self._stack.close()

    def catch_up(self):
        """Wait until the standby has replayed every commit so far."""
        position = self.primary.sql("SELECT pg_current_wal_flush_lsn()")
        self.standby.wait_for(f"SELECT pg_last_wal_replay_lsn() >= '{position}'")

    def pause_replication(self):
        """Let the standby catch up, and disconnect it. Later commits wait if it is synchronous; otherwise it lags."""
        self.catch_up()
        self.standby.configure("primary_conninfo", "")
        self.primary.wait_for("SELECT count(*) = 0 FROM pg_stat_replication")

    def resume_replication(self):
        self.standby.configure("primary_conninfo", self.primary.url)
        self.catch_up()

    def promote(self):
        """Promote the standby, and swap the two names. The old primary stays as it is: running, frozen or stopped."""
        self.primary, self.standby = self.standby, self.primary
        self.primary.promote()

    def rebuild_standby(self):
        self.standby.restart_as_standby_of(self.primary)
        self.primary.wait_for("SELECT count(*) = 1 FROM pg_stat_replication WHERE state = 'streaming'")

    def fail_over(self):
        """Crash the primary, and swap the roles. Synchronous commits wait until the new standby has started."""
        self.primary.stop(crashes=True)
        self.promote()
        self.rebuild_standby()


class Server(PostgresServer):
    """A server on a TCP port."""

    def __init__(self, settings=()):
        self.port = free_port()
        self.url = f"postgresql://postgres@127.0.0.1:{self.port}/postgres"
        network = ["listen_addresses=127.0.0.1", f"port={self.port}", "max_connections=100"]
        super().__init__(settings=[*network, "wal_keep_size=64MB", "wal_retrieve_retry_interval=100ms", *settings])
        self._pid_file = self._home / "data" / "postmaster.pid"

    def stop(self, *, crashes=False):
        if self._pid_file.exists():
            super().stop(crashes=crashes)

    def promote(self):
        self._run("pg_ctl", "-D", "data", "-w", "promote")

    def restart_as_standby_of(self, primary):
        self.stop(crashes=True)
        shutil.rmtree(self._home / "data")
        self._run("pg_basebackup", "-d", primary.url, "-D", "data", "--write-recovery-conf", "--checkpoint=fast", "-N")
        self.start()

    @contextmanager
    def frozen(self):
        """Pause the server's processes, so that it neither answers nor refuses, like a host without power."""
        postmaster = self._pid_file.read_text().split()[0]
        with ExitStack() as stack:
            stack.enter_context(_paused(int(postmaster)))
            for child in subprocess.check_output(["pgrep", "-P", postmaster]).split():
                with suppress(ProcessLookupError):
                    stack.enter_context(_paused(int(child)))
            yield

    def sql(self, statement):
        """Run a statement, and return its result as text."""
        return subprocess.check_output([binaries() / "psql", "-XAtc", statement, self.url], text=True).strip()

    def configure(self, setting, value):
        self.sql(f"ALTER SYSTEM SET {setting} = '{value}'")
        self.sql("SELECT pg_reload_conf()")
        self.wait_for(f"SELECT current_setting('{setting}') = '{value}'")

    def wait_for(self, condition):
        deadline = time.monotonic() + 60
        while self.sql(condition) != "t":
            assert time.monotonic() < deadline, f"still false: {condition}"
            time.sleep(0.05)


@contextmanager
def _paused(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)
