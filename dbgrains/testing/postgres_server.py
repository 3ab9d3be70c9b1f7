"""A disposable PostgreSQL server for tests, with its data and Unix socket in a temporary directory.

It uses the newest binaries under /usr/lib/postgresql (Debian and Ubuntu), or else those on PATH. PostgreSQL does not
run as root, so root starts it as the user `postgres`.
"""

import os
import shutil
import subprocess
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Final, Self

_SETTINGS: Final = ("fsync=off", "listen_addresses=", "max_connections=50", "shared_buffers=16MB")

_WATCHDOG: Final = 'read -r _; "$0/pg_ctl" -D data -m immediate -w stop; rm -rf "$1"'
"""A `/bin/sh -c` script that stops and deletes the server after a line of input, or when this process dies.

`pg_ctl` starts a daemon, which would otherwise outlive a test run that is interrupted or times out.
"""


def binaries() -> Path | None:
    """Return the directory of the PostgreSQL binaries, or None if they are not installed."""
    found = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"), key=lambda path: int(path.parts[-3]))
    on_path = shutil.which("initdb")
    if found:
        return found[-1].parent
    return Path(on_path).parent if on_path else None


class PostgresServer:
    """A PostgreSQL server that runs for the duration of a `with` block, or until this process dies.

    Use a plain `with PostgresServer() as postgres`, and pass `postgres=postgres.dsn` to `Cluster`.
    """

    def __init__(self, *, settings: Sequence[str] = ()) -> None:
        """`settings` override the defaults, which favor speed over durability: `settings=["fsync=on"]`."""
        self._settings = (*_SETTINGS, *settings)
        self._home = Path(tempfile.mkdtemp(prefix="dbgrains-postgres-"))
        self.as_user: dict[str, Any] = {"user": "postgres", "group": "postgres"} if os.geteuid() == 0 else {}
        """`subprocess` arguments that run a command as the owner of the data directory."""

    @property
    def dsn(self) -> str:
        """The connection string for `PostgresStateStore` and `asyncpg.connect`."""
        return f"postgresql://postgres@/postgres?host={self._home}"

    def stop(self, *, crashes: bool = False) -> None:
        """Stop the server and keep its data. `crashes=True` skips the clean shutdown."""
        self._run("pg_ctl", "-D", "data", "-m", "immediate" if crashes else "fast", "-w", "stop")

    def start(self) -> None:
        """Start the server, and wait until it accepts connections."""
        settings = " ".join(f"-c {setting}" for setting in (*self._settings, f"unix_socket_directories={self._home}"))
        self._run("pg_ctl", "-D", "data", "-o", settings, "-l", "log", "-w", "start")

    def _run(self, program: str, *arguments: str) -> None:
        directory = binaries()
        assert directory is not None, "PostgreSQL is not installed"
        subprocess.run(
            [directory / program, *arguments],
            cwd=self._home,
            check=True,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            **self.as_user,
        )

    def __enter__(self) -> Self:
        if self.as_user:
            shutil.chown(self._home, "postgres", "postgres")
        self._watchdog: subprocess.Popen[Any] = subprocess.Popen(
            ["/bin/sh", "-c", _WATCHDOG, str(binaries()), self._home],
            cwd=self._home,
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # Ctrl-C must not reach it
            **self.as_user,
        )
        try:
            self._run("initdb", "-D", "data", "-U", "postgres", "-A", "trust", "-N")
            self.start()
        except BaseException:
            self._delete()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        try:
            self.stop(crashes=True)
        finally:
            self._delete()

    def _delete(self) -> None:
        self._watchdog.communicate(b"\n")
        shutil.rmtree(self._home, ignore_errors=True)  # the user `postgres` may lack the permission
