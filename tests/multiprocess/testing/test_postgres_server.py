"""`PostgresServer` leaves no process and no directory behind."""

import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from dbgrains.testing.postgres_server import binaries
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")

OWNER = """
import os, signal
from dbgrains.testing.postgres_server import PostgresServer

with PostgresServer() as server:
    home = server.dsn.partition("host=")[2]
    print(home, open(home + "/data/postmaster.pid").readline(), sep="\\n", end="", flush=True)
    {ending}
"""


def run_owner(ending):
    command = [sys.executable, "-c", OWNER.format(ending=ending)]
    home, pid = subprocess.run(command, stdout=subprocess.PIPE, text=True, process_group=0).stdout.splitlines()
    return Path(home), int(pid)


def has_exited(pid):
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


@pytest.mark.parametrize("ending", ["pass", "os.killpg(0, signal.SIGKILL)"], ids=["exits", "killed"])
async def test_server_ends_with_its_owner(ending):
    home, pid = run_owner(ending)

    assert await until(lambda: has_exited(pid) and not home.exists(), timeout=30)
