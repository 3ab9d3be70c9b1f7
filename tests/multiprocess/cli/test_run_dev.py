"""What `dbgrains run --dev` prints, and the port of its Redis."""

import signal
import socket
from contextlib import contextmanager

import pytest

from dbgrains.testing.redis_server import EmbeddedRedis, free_port
from tests.multiprocess.cli.run_process import running
from tests.multiprocess.support.commands import run

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]

BANK = """
import logging, os
from dbgrains import Cluster, Grain, State

class Account(Grain, transactional=False):
    balance = State(int, default=0)

    async def add(self) -> None:
        await self.balance.save(1)

    async def add_later(self) -> int:
        self.balance.value += 1
        self.balance.save_later(within=600)
        return self.balance.value

    async def complain(self) -> None:
        print("printed", flush=True)
        logging.getLogger("bank").info("logged")
        raise ValueError("raised")

cluster = Cluster("bank", kinds=[Account], redis=os.getenv("OWN_REDIS") or os.getenv("DBGRAINS_REDIS"))
"""


@contextmanager
def running_dev(folder, *arguments, **environment):
    (folder / "bank.py").write_text(BANK)
    with running(folder, *arguments, "--dev", "--dev-port", str(free_port()), **environment) as command:
        try:
            yield command
        finally:
            command.process.terminate()
            command.ended()


def exported_by(line):
    return dict(pair.split("=") for pair in line.partition(" export ")[2].split())


async def test_one_line_is_enough_to_connect(tmp_path):
    arguments = ("bank", "--workers", "2", "--data-dir", "data")
    with running_dev(tmp_path, *arguments, DBGRAINS_REDIS=f"unix://{tmp_path}/unused") as command:
        variables = exported_by(command.wait_for("Ready: .*\n"))

        code, _, errors = await run("call", "account/ada", "add", "--timeout", "30", **variables)

    assert code == 0, errors
    url = variables["DBGRAINS_REDIS"]
    line = f"Ready: 2 members, data in data. To connect: export DBGRAINS_REDIS={url} DBGRAINS_CLUSTER=bank\n"
    assert command.ended() == (0, line)


async def test_errors_and_application_output_are_shown(tmp_path):
    with running_dev(tmp_path, "bank") as command:
        line = command.wait_for("Ready: 1 member, temporary data.*\n")

        await run("call", "account/ada", "complain", "--timeout", "30", **exported_by(line))

        assert command.wait_for("(?s)printed.*INFO +logged.*ValueError: raised").startswith("Ready: ")


async def test_closing_the_terminal_stores_pending_saves(tmp_path, request):
    inherited = signal.signal(signal.SIGHUP, signal.SIG_DFL)  # the tests may run under `nohup`
    request.addfinalizer(lambda: signal.signal(signal.SIGHUP, inherited))

    for expected in ("1", "2"):
        with running_dev(tmp_path, "bank", "--data-dir", "data") as command:
            variables = exported_by(command.wait_for("Ready: .*\n"))
            _, balance, _ = await run("call", "account/ada", "add_later", "--timeout", "30", **variables)

            command.process.send_signal(signal.SIGHUP)

            assert (balance.strip(), command.ended()[0]) == (expected, 0)


def test_ready_line_follows_all_joins_and_each_reload(tmp_path):
    with running_dev(tmp_path, "bank", "--workers", "2", "--reload", "--log-level", "info") as command:
        command.wait_for("Ready: ")

        (tmp_path / "bank.py").write_text(BANK + "\n")

        parts = command.wait_for("Ready: ", 2).split("Ready: ")
    assert [part.count("hard fence enabled") for part in parts] == [2, 2, 0]


def test_cluster_without_redis_gets_advice(tmp_path):
    with running_dev(tmp_path, "shop:alone") as command:
        assert 'add redis=os.environ["DBGRAINS_REDIS"]' in command.wait_for("Ready: .*\n")


def test_cluster_on_another_server_is_named_by_its_program(tmp_path):
    with EmbeddedRedis(skip_quarantine=True) as redis, running_dev(tmp_path, "bank", OWN_REDIS=redis.url) as command:
        assert exported_by(command.wait_for("Ready: .*\n")) == {"DBGRAINS_PROGRAM": "bank"}


def test_port_in_use_gets_advice(tmp_path):
    with (
        socket.create_server(("127.0.0.1", 0)) as taken,
        running(tmp_path, "shop:alone", "--dev", "--dev-port", str(taken.getsockname()[1])) as command,
    ):
        code, output = command.ended()

    assert code == 78
    assert "the port is in use; choose another one" in output
