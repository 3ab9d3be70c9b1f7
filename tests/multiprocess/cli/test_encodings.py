"""Commands with input and output in other encodings than plain UTF-8."""

import asyncio
import codecs
import json
import os
import subprocess
import sys

import pytest

from dbgrains import Cluster, Grain
from dbgrains.testing.redis_server import EmbeddedRedis

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]

TEXT = "thé 茶 🍵"

ASCII_LOCALE = {"LC_ALL": "C", "PYTHONUTF8": "0", "PYTHONCOERCECLOCALE": "0", "PYTHONIOENCODING": ""}


class Echo(Grain):
    async def say(self, text: str) -> str:
        return text


async def test_commands_in_ascii_locale_with_windows_input():
    async def run(*arguments, stdin=b""):
        command = [sys.executable, "-m", "dbgrains", *arguments, "--cluster", "shop", "--redis", redis.url]
        options = {"input": stdin, "capture_output": True, "env": os.environ | ASCII_LOCALE}
        return await asyncio.to_thread(subprocess.run, [*command, "--timeout", "30"], **options)

    arguments = json.dumps({"text": TEXT}, ensure_ascii=False)
    with EmbeddedRedis(skip_quarantine=True) as redis:
        async with Cluster("shop", kinds=[Echo], redis=redis.url) as cluster:
            for stdin in (arguments.encode("utf-8-sig"), arguments.encode("utf-16")):
                done = await run("call", "echo/1", "say", "-", stdin=stdin)
                assert done.returncode == 0, done.stderr
                assert json.loads(done.stdout.decode("ascii")) == TEXT

            truncated = await run("call", "echo/1", "say", "-", stdin=codecs.BOM_UTF16_BE + b"\0")
            assert truncated.returncode == 2
            assert b"not valid UTF-16" in truncated.stderr

            await cluster.grain(Echo, "茶").say("")
            listed = await run("activations")
            assert listed.returncode == 0, listed.stderr
            assert rb"\u8336" in listed.stdout
