"""A web server with a cluster in it, as a real process."""

import os
import re
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

from tests.support.waiting import until

START_TIMEOUT_S = 60.0


class WebServer:
    """One uvicorn process with the app of a folder. `environment` is added to its own."""

    def __init__(self, folder: Path, app: str, port: int = 0, **environment: str) -> None:
        self._log = tempfile.TemporaryFile("w+b")  # noqa: SIM115  closed in `end`
        self.process = subprocess.Popen(
            [sys.executable, "-m", "uvicorn", app, "--app-dir", str(folder), "--port", str(port)],
            stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log, cwd=Path(__file__).parents[3],
            env={**os.environ, **environment},
        )  # fmt: skip
        self.environment = environment
        self.url = ""

    async def listens(self) -> None:
        """It has joined, and accepts requests."""
        found = await until(lambda: self.ended or re.search(r"running on (http://\S+)", self.output), START_TIMEOUT_S)
        assert isinstance(found, re.Match), self.output
        self.url = found[1]

    @property
    def ended(self) -> bool:
        return self.process.poll() is not None

    @property
    def output(self) -> str:
        return os.pread(self._log.fileno(), 10_000_000, 0).decode(errors="replace")

    def end(self) -> None:
        with suppress(ProcessLookupError):
            self.process.kill()
        self.process.wait()
        self._log.close()
