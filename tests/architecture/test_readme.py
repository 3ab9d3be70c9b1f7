"""The README's commands and the quickstart's programs work as shown, and survive `kill -9`."""

import os
import re
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path
from uuid import uuid4

import pytest

from dbgrains import Cluster
from dbgrains.testing.redis_server import free_port
from tests.architecture.pages import blocks, definitions
from tests.architecture.source import ROOT
from tests.long.matrix.packages import README, first_program, titled_files

QUICKSTART = ROOT / "docs" / "tutorial" / "quickstart.md"
SHIPMENT = "await asyncio.sleep(3)"
STEP = 'return await workflow.step("ship", ship)'
STEP_WITH_REFUND = f"""try:
            {STEP}
        except BaseException:
            print("refunded", await buyer.withdraw(-price))
            raise"""

CLI_ON_ANOTHER_PORT = """#!/usr/bin/env python
from dbgrains.cli import main, observer
observer.DEFAULT_REDIS_URL = {url!r}
main()
"""


class Terminal:
    """A shell in a directory with a page's files. A free port replaces 6379."""

    def __init__(self, directory, page=README):
        for name, source in titled_files(page).items():
            (directory / name).write_text(source)
        cli = directory / "dbgrains"
        cli.write_text(CLI_ON_ANOTHER_PORT.format(url=f"redis://127.0.0.1:{free_port()}"))
        cli.chmod(0o700)
        env = {"PATH": f"{directory}:{Path(sys.executable).parent}:{os.defpath}", "PYTHONUNBUFFERED": "1"}
        self._options = {"shell": True, "cwd": directory, "env": env, "text": True, "stdout": subprocess.PIPE}

    def run(self, commands):
        return subprocess.run(commands, timeout=90, check=False, **self._options).stdout

    @contextmanager
    def running(self, command, *, until, stop):
        """Run `command` until it has printed the strings in `until`. Afterwards, send it the signal `stop`."""
        with subprocess.Popen(f"exec {command}", stderr=subprocess.STDOUT, **self._options) as process:
            try:
                for expected in until:
                    assert any(expected in line for line in process.stdout), f"{command} never printed {expected!r}"
                yield
            finally:
                process.send_signal(stop)
                sys.stdout.write(process.communicate()[0])


def transcript(containing, page=README):
    """The commands of a console block, and their output."""
    [text] = [each.text for each in blocks(page) if each.language == "console" and containing in each.text]
    command = re.compile(r"^\$ (.*)\n", re.MULTILINE)
    return command.findall(text), command.sub("", text)


async def test_grain_of_the_first_screen_can_be_called():
    page = definitions(README)

    async with Cluster("shop", kinds=[page.Cart]) as cluster:
        await page.add_tea(cluster)


@pytest.mark.gate
def test_first_example_needs_no_server(tmp_path):
    _, output = first_program()

    assert Terminal(tmp_path).run("python bank.py") == output


@pytest.mark.thorough
@pytest.mark.timeout(180)
def test_balance_survives_kill_and_restart(tmp_path):
    terminal = Terminal(tmp_path)
    [*_, start], _ = transcript("dbgrains run")
    commands, output = transcript("kill -9")

    with terminal.running(start, until=["Ready: 2 members"], stop=signal.SIGINT):
        assert terminal.run("\n".join(["set -e", *commands])) == output

    with terminal.running(start, until=["Ready: 2 members"], stop=signal.SIGINT):
        assert terminal.run("\n".join(commands[:2]) + " --timeout 60") == "115\n"


@pytest.mark.thorough
def test_shop_passes_its_test(tmp_path):
    output = Terminal(tmp_path, QUICKSTART).run("pytest test_shop.py -o log_cli=true")

    assert "1 passed" in output
    assert "WARNING" not in output


@pytest.mark.thorough
@pytest.mark.timeout(180)
def test_vouchers_survive_restart(tmp_path):
    terminal = Terminal(tmp_path, QUICKSTART)
    [start] = re.findall(r"`(dbgrains run shop:.*?)`", QUICKSTART.read_text(encoding="utf-8"))
    [export, issue, buy], output = transcript("shop/main", QUICKSTART)

    with terminal.running(start, until=["Ready: 1 member"], stop=signal.SIGINT):
        assert terminal.run(f"{export}; {issue}; {buy}") == output
        terminal.run(f"{export}; {issue.replace('TEA', 'INK')}")

    with terminal.running(start, until=["Ready: 1 member"], stop=signal.SIGINT):
        assert terminal.run(f"{export}; {buy.replace('TEA', 'INK')} --timeout 60") == "25\n"
        assert "used up" in terminal.run(f"{export}; {buy} 2>&1")


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("database", "shipment", "ending"),
    [
        ("redis", SHIPMENT, "shipped 70"),
        ("postgres", "from dbgrains import GrainError; raise GrainError('sold out')", "refunded 100"),
    ],
    ids=["ships", "refunds"],
)
def test_saga_resumes_after_kill(tmp_path, request, database, shipment, ending):
    terminal = Terminal(tmp_path, QUICKSTART)
    url = request.getfixturevalue(f"{database}_url")
    saga = titled_files(QUICKSTART)["orders.py"].replace('os.environ["DBGRAINS_REDIS"]', repr(url))
    saga = saga.replace("redis=", f"{database}=").replace(STEP, STEP_WITH_REFUND)
    saga = saga.replace('"orders"', repr(uuid4().hex))
    assert SHIPMENT in saga
    (tmp_path / "orders.py").write_text(saga.replace(SHIPMENT, "await asyncio.Event().wait()"))

    with terminal.running("python orders.py", until=["shipping"], stop=signal.SIGKILL):
        (tmp_path / "orders.py").write_text(saga.replace(SHIPMENT, shipment))

    assert terminal.run("python orders.py").splitlines() == ["shipping", ending]
