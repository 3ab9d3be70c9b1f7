"""Runs the releases of an application, and its commands, in processes of their own on one Redis."""

import json
import os
import subprocess
import sys
import textwrap
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

from dbgrains.testing.redis_server import EmbeddedRedis

HEAD = """
import asyncio, enum, sys
from dataclasses import dataclass, field
from pydantic import BaseModel
from dbgrains import Cluster, Grain, RemoteConfig, State, StateMap
"""

TAIL = """
KINDS = [one for one in list(globals().values()) if isinstance(one, type) and Grain in one.__bases__]
cluster = Cluster("shop", kinds=KINDS, redis={url!r}, remote=RemoteConfig.bind_to_localhost())

async def fill(identity):
    for kind in KINDS if identity else ():
        await cluster.grain(kind, identity, timeout=45).fill()

async def main(identity):
    async with cluster:
        await fill(identity)
        print("ready", flush=True)
        await fill(await asyncio.to_thread(sys.stdin.read))

if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
"""


class Application:
    """Each method takes the source of a release, and the environment that selects a release of dbgrains."""

    def __init__(self, folder, url):
        self._folder, self.url, self._count = folder, url, 0

    @contextmanager
    def running(self, source, fills="", environment=None, fills_at_end=""):
        """Yields the lines that the member has logged while it started."""
        command = [sys.executable, self._file_of(source), fills]
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        with subprocess.Popen(command, env=os.environ | (environment or {}), text=True, **pipes) as member:
            lines = []
            while (line := member.stdout.readline()) != "ready\n":
                assert line, "".join(lines)
                lines.append(line)
            try:
                yield lines
            finally:
                member.communicate(fills_at_end)

    def start(self, source, fills="", environment=None):
        """Start and stop a member. Returns its warnings about stored data."""
        with self.running(source, fills, environment) as lines:
            return [line for line in lines if "misread" in line or "not recorded" in line]

    def migrate(self, source, *options, environment=None):
        """Returns the exit code and the JSON."""
        command = [sys.executable, "-m", "dbgrains", "migrate", "--json", "--program", self._file_of(source), *options]
        done = subprocess.run(command, env=os.environ | (environment or {}), capture_output=True, check=False)
        return done.returncode, json.loads(done.stdout)

    def state(self, source, *arguments, given="", environment=None):
        """Returns the exit code and the output of `dbgrains state`."""
        command = [sys.executable, "-m", "dbgrains", "state", *arguments, "--program", self._file_of(source)]
        options = {"env": os.environ | (environment or {}), "capture_output": True, "text": True}
        done = subprocess.run(command, input=given, check=False, **options)
        return done.returncode, done.stdout

    def _file_of(self, source):
        self._count += 1
        file = Path(self._folder, f"release{self._count}.py")
        file.write_text(HEAD + textwrap.dedent(source) + TAIL.format(url=self.url))
        return str(file)


@contextmanager
def application():
    with TemporaryDirectory() as folder, EmbeddedRedis(skip_quarantine=True) as redis:
        yield Application(folder, redis.url)
