"""Workers of a web server that have no handler for SIGTERM, as those of hypercorn."""

import signal
import subprocess
import sys

import pytest

pytestmark = pytest.mark.multiprocess

WORKER = """
import asyncio, multiprocessing, os, signal, sys
from dbgrains import Cluster, Grain, oneway
from dbgrains.asgi import cluster_lifespan

class Mail(Grain):
    @oneway
    async def send(self, number: int) -> None:
        while sys.argv[1] == "leaves" and not is_served:
            await asyncio.sleep(0)
        if number == 1:
            os.kill(os.getpid(), signal.SIGTERM)
        await asyncio.sleep(0)
        print("sent", number, flush=True)

    async def on_stopping(self) -> None:
        print("saved", flush=True)

is_served = False

async def serve():
    global is_served
    cluster = Cluster("shop", kinds=[Mail])
    async with cluster_lifespan(cluster)(None):
        mail = cluster.grain(Mail, "a")
        await asyncio.gather(*(mail.send(number) for number in range(3)))
        if sys.argv[1] == "serves":
            await asyncio.Event().wait()
        is_served = True

worker = multiprocessing.get_context("fork").Process(target=lambda: asyncio.run(serve()), daemon=True)
worker.start()
worker.join(20)
print("exit", worker.exitcode)
"""


@pytest.mark.parametrize("moment", ["serves", "leaves"])
def test_sigterm_drains_accepted_calls(moment):
    ended = subprocess.run([sys.executable, "-c", WORKER, moment], capture_output=True, text=True, timeout=60)

    lines = [line for line in ended.stdout.splitlines() if line.startswith(("sent", "saved", "exit"))]
    assert lines == ["sent 0", "sent 1", "sent 2", "saved", f"exit {-signal.SIGTERM}"], ended.stderr
