"""`pdb` in a grain under `dbgrains run`, on a terminal."""

import asyncio
import os
import pty
import signal
import sys
import termios
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import psutil
import pytest

from dbgrains import Cluster, DbgrainsError
from dbgrains.config import LeaseConfig
from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.cli.debugged_shop import Cart
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

COMMAND = """
import fcntl, runpy, termios

fcntl.ioctl(0, termios.TIOCSCTTY, 0)
runpy.run_module("dbgrains", run_name="__main__")
"""


class Terminal:
    def __init__(self, descriptor):
        self.descriptor = descriptor
        self.text = ""

    def type(self, text):
        os.write(self.descriptor, text.encode())

    def has_shown(self, text):
        with suppress(OSError):  # nothing is left to read
            self.text += os.read(self.descriptor, 65536).decode(errors="replace")
        return text in self.text

    async def shows(self, text):
        await until(lambda: self.has_shown(text), 60)


@asynccontextmanager
async def running_shop(folder, url, *options):
    """Yield the command's process, its terminal, and a client's grain."""
    ours, theirs = pty.openpty()
    os.set_blocking(ours, False)
    terminal = Terminal(ours)
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", COMMAND, "run", "tests.multiprocess.cli.debugged_shop:cluster", *options,
        cwd=folder, env=os.environ | {"DBGRAINS_REDIS": url, "PYTHONPATH": str(Path(__file__).parents[3])},
        stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True,
    )  # fmt: skip
    try:
        await terminal.shows("Ready: " if "--dev" in options else "hard fence enabled")
        async with Cluster("shop", redis=url, client=True) as client:
            cart = client.grain(Cart, "ada", timeout=10)
            await pid_of(cart)
            yield process, terminal, cart
    finally:
        with suppress(psutil.NoSuchProcess):
            for one in (*psutil.Process(process.pid).children(), psutil.Process(process.pid)):
                one.kill()
        await process.wait()
        os.close(ours)
        os.close(theirs)


async def pid_of(cart):
    async def answer():
        with suppress(DbgrainsError):
            return await cart.pid()

    return await until(answer, 60)


@asynccontextmanager
async def in_flight(call):
    task = asyncio.ensure_future(call)
    yield
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


@pytest.fixture
def url():
    with EmbeddedRedis(skip_quarantine=True) as redis:
        yield redis.url


@pytest.mark.parametrize(("options", "method"), [((), "stop_at_breakpoint"), (("--reload",), "stop_in_pdb")])
async def test_member_continues_after_stop_beyond_its_lease(tmp_path, url, options, method):
    async with running_shop(tmp_path, url, *options) as (_, terminal, cart):
        pid = await cart.pid()

        async with in_flight(getattr(cart, method)(21)):
            await terminal.shows("(Pdb)")
            terminal.type(f"import time; time.sleep({LeaseConfig().ttl_s + 1}); print('twice', count * 2)\n")
            await terminal.shows("twice 42")
            terminal.type("continue\n")

        assert await pid_of(cart) == pid
        assert terminal.has_shown("the hard fence is off")


async def test_dev_gives_terminal_to_pdb_and_restores_it(tmp_path):
    port = str(free_port())
    url = f"redis://127.0.0.1:{port}"
    async with running_shop(tmp_path, url, "--dev", "--dev-port", port) as (process, terminal, cart):
        async with in_flight(cart.stop_at_breakpoint(21)):
            await terminal.shows("(Pdb)")
            terminal.type("print('twice', count * 2)\n")
            await terminal.shows("twice 42")

            await until(lambda: terminal.type("\x03") or not psutil.Process(process.pid).children(), 60)
            await process.wait()

        assert termios.tcgetattr(terminal.descriptor)[3] & termios.ECHO


async def test_trace_function_does_not_disable_hard_fence(tmp_path, url):
    async with running_shop(tmp_path, url) as (process, _, cart), in_flight(cart.hang_while_traced()):
        assert await process.wait() == -signal.SIGALRM
