"""Members whose tasks `asyncio.run` cancels at its end, before they leave."""

import asyncio
import subprocess
import sys

import pytest

from dbgrains import Cluster, Props
from dbgrains.testing.redis_server import RedisServer
from tests.support.waiting import until

pytestmark = pytest.mark.multiprocess

SAVES = """
import asyncio, sys
from dbgrains import PID, Cluster, Grain, State

class Notes(Grain, transactional=False):
    text = State(str, default="")

    async def open(self) -> None: ...

    async def on_stopping(self) -> None:
        await self.text.save("last words")
        print("saved")

async def serve(is_ready):
    async with Cluster("shop", kinds=[Notes], redis=sys.argv[1]) as cluster:
        inbox = PID(sys.argv[2], "inbox", sys.argv[3])
        await cluster.grain(Notes, "a").open()
        await cluster.system.root.request_async(inbox, "hello")
        is_ready.set()
        try:
            await asyncio.Event().wait()
        finally:
            cluster.system.root.send(inbox, "goodbye")

async def main():
    serving = asyncio.create_task(serve(is_ready := asyncio.Event()))
    await is_ready.wait()

asyncio.run(main())
"""

IS_INTERRUPTED = """
import asyncio, signal, sys
from dbgrains import Cluster, Grain, oneway

class Busy(Grain):
    @oneway
    async def work(self) -> None:
        signal.raise_signal(signal.SIGTERM)

async def main():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
    async with Cluster("shop", kinds=[Busy]) as cluster:
        await cluster.grain(Busy, "a").work()
        await asyncio.Event().wait()

asyncio.run(main())
"""


def run(program, *arguments):
    return subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=30)


async def test_cancelled_member_still_saves_and_sends():
    got = []

    def inbox(context):
        if isinstance(context.message, str):
            got.append(context.message)
        return "thanks"

    with RedisServer() as redis:
        async with Cluster("shop", redis=redis.url) as cluster:
            pid = cluster.system.root.spawn_named(Props.from_function(inbox), "inbox")

            ended = await asyncio.to_thread(run, SAVES, redis.url, cluster.system.address, pid.member_id)

            assert (ended.returncode, "saved" in ended.stdout.split()) == (0, True), ended.stderr
            await until(lambda: got == ["hello", "goodbye"])


def test_signal_handler_sets_exit_code():
    ended = run(IS_INTERRUPTED)

    assert ended.returncode == 7
    assert "one-way call cancelled while it ran" in ended.stderr + ended.stdout
