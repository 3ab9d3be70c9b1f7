"""After a signal, the exit code of `dbgrains run` shows whether the shutdown has lost work."""

import asyncio
import os
import signal
import subprocess
from pathlib import Path

import pytest

from dbgrains import Cluster, ClusterConfig, Grain
from dbgrains.testing import EmbeddedRedis
from dbgrains.testing.redis_server import free_port
from tests.multiprocess.cli.run_process import running
from tests.support.pid1 import as_pid1

pytestmark = pytest.mark.multiprocess


class Session(Grain):
    async def open(self, stop_s: float) -> None:
        self.stop_s = stop_s

    async def on_stopping(self) -> None:
        await asyncio.sleep(self.stop_s)


def member() -> Cluster:
    return Cluster("exit", kinds=[Session], redis=os.environ["REDIS"], config=ClusterConfig(shutdown_timeout_s=3))


@pytest.mark.parametrize(("workers", "stop_s", "expected"), [(1, 0, 0), (1, 3600, 74), (2, 3600, 74)])
async def test_exit_code_shows_a_lost_hook(tmp_path, workers, stop_s, expected):
    arguments, root = (f"{__name__}:member", f"--workers={workers}"), str(Path(__file__).parents[3])
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        with running(tmp_path, *arguments, REDIS=redis.url, PYTHONPATH=root) as command:
            command.wait_for("joined cluster='exit'", workers)
            async with Cluster("exit", kinds=[Session], redis=redis.url, client=True) as client:
                await client.grain(Session, "ada", timeout=60).open(stop_s)

            command.process.send_signal(signal.SIGTERM)
            code, output = command.ended()

    assert code == expected, output


def test_sigterm_ends_pid_1_while_it_loads_the_application(tmp_path):
    (tmp_path / "shop.py").write_text("import signal; signal.raise_signal(signal.SIGTERM); raise SystemExit(3)")
    command = [*as_pid1("from dbgrains.cli import main; main()"), "run", "shop"]

    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert done.returncode in (143, -signal.SIGTERM), done.stderr  # an imitated PID 1 dies of the signal


SLOW_REPLACEMENT = """
import pathlib, threading
from shop import alone

if pathlib.Path("hang").exists():
    print("still importing", flush=True)
    threading.Event().wait()
"""


def test_stop_during_the_start_of_a_replacement_is_graceful(tmp_path):
    (tmp_path / "slow.py").write_text(SLOW_REPLACEMENT)
    with running(tmp_path, "slow:alone", f"--health-port={free_port()}") as command:
        command.wait_for("joined cluster='alone'")
        (tmp_path / "hang").touch()
        [worker] = command.members()
        worker.kill()
        command.wait_for("still importing")

        command.process.send_signal(signal.SIGTERM)
        code, output = command.ended()

    assert code == 0, output


@pytest.mark.parametrize(
    ("program", "message", "expected"),
    [
        ("shop:alone", "has no database to share", 78),
        ("broken:cluster", "ZeroDivisionError", 1),
        ("quits:x", "no URL", 1),
    ],
)
def test_error_of_all_workers_is_shown_once(tmp_path, program, message, expected):
    (tmp_path / "broken.py").write_text("1 / 0")
    (tmp_path / "quits.py").write_text("raise SystemExit('no URL')")

    with running(tmp_path, program, "--workers=3") as command:
        code, output = command.ended()

    assert (code, output.count(message)) == (expected, 1), output
