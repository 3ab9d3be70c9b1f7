"""Two ways to run and stop `python -m ...` in this directory: a container, and `uv run` under a service manager."""

import os
import subprocess
import sys
import tempfile
from contextlib import suppress
from pathlib import Path

import psutil

from tests.long.compose.__main__ import docker

HERE = Path(__file__).parent
IMAGE = "dbgrains-stops-test"


def build_image():
    docker("build", "--network", "host", "--file", "deploy/Dockerfile", "--tag", IMAGE, ".")


class Container:
    """Python is PID 1, and has Docker's default grace period of ten seconds."""

    def __init__(self, arguments, variables, folder=HERE):
        self._id = docker(
            "run", "--detach", "--network", "host", "--volume", f"{folder}:/service:ro", "--entrypoint", "python",
            *(f"--env={name}={value}" for name, value in variables.items()), IMAGE, "-m", *arguments,
        ).strip()  # fmt: skip

    def stop(self):
        docker("stop", self._id)
        return int(docker("wait", self._id))

    def output(self):
        return subprocess.check_output(["docker", "logs", self._id], stderr=subprocess.STDOUT, text=True)

    def close(self):
        docker("rm", "--force", self._id)


class UvService:
    """A stop signals every process, as systemd does."""

    def __init__(self, arguments, variables):
        self._log = tempfile.TemporaryFile("a+")  # noqa: SIM115  see `close`
        uv = Path(sys.executable).with_name("uv")
        self._process = psutil.Popen(
            [uv, "run", "--no-project", "--offline", "--python", sys.executable, "python", "-m", *arguments],
            cwd=HERE, env=os.environ | variables, stdin=subprocess.DEVNULL, stdout=self._log, stderr=self._log,
        )  # fmt: skip

    def stop(self):
        self._for_each_process(psutil.Process.terminate)
        return int(self._process.wait(60))

    def output(self):
        self._log.seek(0)
        return self._log.read()

    def close(self):
        if self._process.is_running():
            self._for_each_process(psutil.Process.kill)
            self._process.wait()
        self._log.close()

    def _for_each_process(self, action):
        for process in [self._process, *self._process.children(recursive=True)]:
            with suppress(psutil.NoSuchProcess):
                action(process)
