"""`dbgrains run`: members of a program, as a developer starts them."""

import asyncio
import re
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.cli.run_process import PROGRAM, running

pytestmark = pytest.mark.multiprocess


@pytest.mark.smoke
def test_runs_until_signalled(tmp_path: Path):
    with running(tmp_path, "shop") as command:
        command.wait_for("joined cluster='alone'")
        command.process.send_signal(signal.SIGINT)

        assert command.ended()[0] == 0


@pytest.mark.parametrize(
    ("arguments", "code", "told"),
    [
        (["shpo"], 78, "there is no module 'shpo' in .*; did you mean shop?"),
        (["shop.py:alon"], 78, "shop.py has no 'alon'; did you mean shop.py:alone?"),
        (["shop:Counter"], 78, "shop:Counter is .*; expected a Cluster"),
        (["shop:alone", "--workers", "2"], 78, r"DBGRAINS_REDIS is not set. Set it, or add --dev\. .* add redis="),
        (["shop", "--workers", "0"], 2, "--workers: got '0'"),
        (["broken"], 1, 'File ".*broken.py", line 1, in <module>\n    1 / 0'),
        (["broken", "--workers", "2"], 1, "ZeroDivisionError"),
        (["exiting", "--workers", "2"], 1, "REDIS_URL is not set"),
    ],
)
def test_application_errors_omit_cli_frames(tmp_path, arguments, code, told):
    (tmp_path / "broken.py").write_text("1 / 0\n")
    (tmp_path / "exiting.py").write_text("raise SystemExit('REDIS_URL is not set')\n")
    with running(tmp_path, *arguments) as command:
        ended_with, output = command.ended()

    assert ended_with == code
    assert re.search(told, output), output
    assert "typer" not in output


async def test_workers_use_transport_option(tmp_path: Path):
    arguments = ("shop:make_cluster", "--workers", "2", "--transport", "grpcio")
    async with EmbeddedRedis() as redis:
        with running(tmp_path, *arguments, DBGRAINS_REDIS=redis.url) as command:
            command.wait_for("transport='GrpcTransport'", 2)
            command.wait_for("joined cluster='shop'", 2)


async def test_workers_are_replaced_and_die_with_parent(tmp_path: Path):
    async with EmbeddedRedis() as redis:
        with running(tmp_path, "shop:make_cluster", "--workers", "2", DBGRAINS_REDIS=redis.url) as command:
            command.wait_for("joined cluster='shop'", 2)
            first, _ = command.members()
            first.kill()
            command.wait_for("A member exited with code -9")
            command.wait_for("joined cluster='shop'", 3)

            members = command.members()
            command.process.kill()
            gone, alive = psutil.wait_procs(members, timeout=60)

    assert (len(gone), alive) == (2, [])


@pytest.mark.timeout(180)
async def test_terminated_worker_is_replaced_unless_drained(tmp_path: Path):
    async with EmbeddedRedis() as redis:
        with running(tmp_path, "shop:make_cluster", "--workers", "2", DBGRAINS_REDIS=redis.url) as command:
            command.wait_for("joined cluster='shop'", 2)
            command.members()[0].terminate()
            output = command.wait_for("joined cluster='shop'", 3)

            member = re.findall(r"joined cluster='shop'.*? member\w*='([^']+)'", output)[-1]
            drain = [sys.executable, "-m", "dbgrains", "drain", member, "--cluster", "shop", "--redis", redis.url]
            await asyncio.to_thread(subprocess.run, drain, timeout=60, check=True)
            command.wait_for("A member was drained. It is not replaced")

            assert len(command.members()) == 1
            command.process.terminate()
            assert command.ended()[0] == 0


SLOW_TO_EXIT = """
import atexit, os, time
from shop import make_cluster

@atexit.register
def flush():
    print("flushing", flush=True)
    while not os.path.exists("proceed"):
        time.sleep(0.01)
"""


async def test_sigterm_spares_worker_that_has_left(tmp_path: Path):
    (tmp_path / "slow.py").write_text(SLOW_TO_EXIT)
    async with EmbeddedRedis() as redis:
        with running(tmp_path, "slow:make_cluster", "--workers", "2", DBGRAINS_REDIS=redis.url) as command:
            try:
                command.wait_for("joined cluster='shop'", 2)
                command.process.terminate()
                command.wait_for("flushing", 2)

                for worker in command.members():
                    worker.terminate()
            finally:
                (tmp_path / "proceed").touch()

            code, output = command.ended()
    assert code == 0, output


SLOW_TO_STOP = """
import asyncio, os
from dbgrains import Cluster, Grain

class Counter(Grain):
    async def touch(self) -> None: ...

class Cleanup:
    async def start(self, cluster): ...

    async def stop(self):
        print("cleaning up", flush=True)
        while not os.path.exists("proceed"):
            await asyncio.sleep(0.01)

cluster = Cluster("shop", kinds=[Counter], redis=os.environ["DBGRAINS_REDIS"], extensions=[Cleanup()])
"""


async def test_group_sigterm_is_graceful(tmp_path: Path):
    (tmp_path / "slow.py").write_text(SLOW_TO_STOP)
    async with EmbeddedRedis() as redis:
        with running(tmp_path, "slow", "--workers", "2", DBGRAINS_REDIS=redis.url) as command:
            command.wait_for("joined cluster='shop'", 2)

            command.process.terminate()
            command.wait_for("cleaning up", 2)
            for worker in command.members():
                worker.terminate()
            (tmp_path / "proceed").touch()

            code, output = command.ended()
    assert code == 0, output


async def test_members_survive_failing_replacement(tmp_path: Path):
    async with EmbeddedRedis() as redis:
        with running(tmp_path, "shop:make_cluster", "--workers", "2", DBGRAINS_REDIS=redis.url) as command:
            command.wait_for("joined cluster='shop'", 2)
            (tmp_path / "shop.py").write_text(PROGRAM.replace("def make_cluster", "def make_"))
            first, second = command.members()
            first.kill()
            command.wait_for("A member exited with code 78")
            assert second.is_running()
            (tmp_path / "shop.py").write_text(PROGRAM)
            command.wait_for("joined cluster='shop'", 3)

            second.suspend()
            command.process.send_signal(signal.SIGTERM)
            second.kill()

            assert command.ended()[0] == 128 + signal.SIGKILL


def test_changed_file_restarts_member(tmp_path: Path):
    with running(tmp_path, "shop:alone", "--reload") as command:
        command.wait_for("joined cluster='alone'")
        (tmp_path / "shop.py").write_text("1 / 0")
        command.wait_for("It restarts when a file changes")
        (tmp_path / "shop.py").write_text(PROGRAM.replace('"alone"', '"mended"'))
        command.wait_for("joined cluster='mended'")
        command.process.send_signal(signal.SIGTERM)

        assert command.ended()[0] == 0


SIGNALS_SUPERVISOR = """
import asyncio, os, signal
from dbgrains import Cluster

class Signalling(Cluster):
    async def shutdown(self):
        os.kill(os.getppid(), signal.{name})
        await asyncio.sleep({shutdown_s})
        await super().shutdown()

cluster = Signalling("alone")
"""


@pytest.mark.parametrize(("name", "shutdown_s", "code"), [("SIGTERM", 0.3, 0), ("SIGINT", 60, 128 + signal.SIGKILL)])
def test_supervisor_ignores_only_duplicate_sigterm(tmp_path: Path, name, shutdown_s, code):
    (tmp_path / "twice.py").write_text(SIGNALS_SUPERVISOR.format(name=name, shutdown_s=shutdown_s))
    with running(tmp_path, "twice:cluster", "--reload") as command:
        command.wait_for("joined cluster='alone'")

        command.process.send_signal(signal.Signals[name])

        assert command.ended()[0] == code
