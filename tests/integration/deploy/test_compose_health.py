"""The health check of Redis in compose.yaml, run without Docker."""

import asyncio
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from dbgrains.testing.redis_server import DebianRedis
from tests.support.redis_servers import needs_redis

pytestmark = [*needs_redis, pytest.mark.skipif(shutil.which("redis-cli") is None, reason="redis-cli is not on PATH")]

COMPOSE = Path(__file__).parents[3] / "compose.yaml"
SLOW_TO_LOAD = {
    "appendonly": "no",
    "save": "3600 1",
    "rdbcompression": "no",
    "key-load-delay": 50_000,
    "loading-process-events-interval-bytes": 1024,
}


async def test_loading_redis_is_unhealthy():
    [check] = re.findall(r'\["CMD-SHELL", "(redis-cli [^"]+)"\]', COMPOSE.read_text(encoding="utf-8"))
    async with DebianRedis(persistent=True, options=SLOW_TO_LOAD) as server:

        async def run(command: str) -> subprocess.CompletedProcess[str]:
            here = command.replace("redis-cli", f"redis-cli -p {server.port}")
            return await asyncio.to_thread(subprocess.run, ["sh", "-c", here], capture_output=True, text=True)

        async def is_loading() -> bool:
            return "LOADING" in (await run("redis-cli ping")).stdout

        for number in range(40):
            server.reply_to("SET", f"key {number}", "x" * 2048)
        restarting = asyncio.create_task(asyncio.to_thread(server.restart))
        while_loading = []
        while not restarting.done():
            if await is_loading():
                code = (await run(check)).returncode
                if await is_loading():
                    while_loading.append(code)
        await restarting

        assert set(while_loading) == {1}
        assert (await run(check)).returncode == 0
