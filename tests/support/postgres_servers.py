"""New PostgreSQL servers for fixtures. Each copies one empty data directory, because `initdb` takes a second of CPU."""

import atexit
import subprocess
from collections.abc import Sequence
from functools import cache
from pathlib import Path

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries


def new_postgres(settings: Sequence[str] = ()) -> PostgresServer:
    """A server for a `with` block. Skips the test if PostgreSQL is not installed.

    These servers share their system identifier. A test that tells two servers apart needs `PostgresServer` itself.
    """
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    return _Copy(settings=settings)


class _Copy(PostgresServer):
    def _run(self, program: str, *arguments: str) -> None:
        if program == "initdb":
            subprocess.run(["cp", "-Rp", _empty_data(), "data"], cwd=self._home, check=True, **self.as_user)
        else:
            super()._run(program, *arguments)


class _NeverStarted(PostgresServer):
    def start(self) -> None: ...

    def stop(self, *, crashes: bool = False) -> None: ...


@cache
def _empty_data() -> Path:
    server = _NeverStarted().__enter__()
    atexit.register(server.__exit__)
    return server._home / "data"
