"""A synchronous step that is running when its member shuts down."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(120)]

PROGRAM = """
import asyncio, threading, time
from dbgrains import Cluster, ClusterConfig, Grain, State, run, workflow

started = threading.Event()

def convert() -> None:
    started.set()
    time.sleep({step_s})
    print("converted", flush=True)

class Video(Grain, transactional=False):
    status = State(str, default="new")

    @workflow
    async def process(self) -> None:
        await workflow.step("convert", convert)

async def upload(cluster):
    await cluster.outbox.call(cluster.grain(Video, "cats").process)
    await asyncio.to_thread(started.wait, 60)

async def main():
    async with cluster:
        await upload(cluster)

cluster = Cluster("videos", kinds=[Video], config=ClusterConfig(shutdown_timeout_s={timeout_s}))
{entry}
assert started.is_set()
"""


@pytest.mark.parametrize("entry", ["run(cluster, until=upload)", "asyncio.run(main())"])
@pytest.mark.parametrize(("step_s", "timeout_s", "finishes"), [(600, 1, False), (2, 60, True)])
def test_shutdown_timeout_limits_blocking_step(entry, step_s, timeout_s, finishes):
    program = PROGRAM.format(entry=entry, step_s=step_s, timeout_s=timeout_s)

    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=90, check=False)

    assert ended.returncode == 0, ended.stderr
    assert ("converted" in ended.stdout) == finishes
