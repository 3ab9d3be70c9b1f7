"""Runs PgBouncer in front of a private PostgreSQL."""

import shutil
import subprocess
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from dbgrains.testing.waiting import until


@asynccontextmanager
async def running_pgbouncer(server, port, options=""):
    """Gives each transaction one of three connections. Its socket is next to the server's."""
    program = shutil.which("pgbouncer", path="/usr/sbin:/usr/local/sbin:/usr/bin:/usr/local/bin")
    if program is None:
        pytest.skip("PgBouncer is not installed")
    home = Path(server.dsn.partition("host=")[2])
    settings = home / f"pgbouncer-{port}.ini"
    settings.write_text(
        f"[databases]\n* = host={home} user=postgres\n"
        f"[pgbouncer]\nlisten_port = {port}\nlisten_addr =\nunix_socket_dir = {home}\n"
        f"auth_type = any\npool_mode = transaction\ndefault_pool_size = 3\n{options}\n"
    )
    if server.as_user:
        shutil.chown(settings, "postgres", "postgres")
    process = subprocess.Popen(  # noqa: ASYNC220  it does not wait
        [program, settings], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **server.as_user
    )
    try:
        await until((home / f".s.PGSQL.{port}").exists)
        yield
    finally:
        process.terminate()
        process.wait()
