"""`dbgrains run` as a subprocess, with a small application."""

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psutil

PROGRAM = """
import os
from dbgrains import Cluster, ClusterConfig, Grain

class Counter(Grain):
    async def increment(self) -> int:
        return 1

def make_cluster():
    return Cluster("shop", kinds=[Counter], redis=os.environ["DBGRAINS_REDIS"], config=ClusterConfig.for_tests())

alone = Cluster("alone", kinds=[Counter])
"""


class Command:
    """A running `dbgrains run` and its output."""

    def __init__(self, folder: Path, arguments: tuple[str, ...], environment: dict[str, str]) -> None:
        self._output = folder / "output"
        with self._output.open("wb") as output:
            self.process = subprocess.Popen(
                [sys.executable, "-m", "dbgrains", "run", *arguments],
                cwd=folder, env={**os.environ, **environment}, stdout=output, stderr=subprocess.STDOUT,
            )  # fmt: skip

    def wait_for(self, pattern: str, count: int = 1, timeout_s: float = 60.0) -> str:
        """Wait until the pattern has been printed `count` times."""
        ends_at = time.monotonic() + timeout_s
        while len(re.findall(pattern, text := self._output.read_text())) < count:
            assert time.monotonic() < ends_at, text
            time.sleep(0.05)
        return text

    def members(self) -> list[psutil.Process]:
        return psutil.Process(self.process.pid).children()

    def ended(self, timeout_s: float = 60.0) -> tuple[int, str]:
        return self.process.wait(timeout_s), self._output.read_text()


@contextmanager
def running(folder: Path, *arguments: str, **environment: str) -> Iterator[Command]:
    (folder / "shop.py").write_text(PROGRAM)
    command = Command(folder, arguments, environment)
    try:
        yield command
    finally:
        command.process.kill()
        command.process.wait()
