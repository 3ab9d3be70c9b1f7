"""A run that leaves memory leaves no code for the garbage collector to run."""

import asyncio
import gc
import subprocess
import sys
import weakref

import pytest

from dbgrains import workflow
from tests.unit.workflows.shop import effects, evict, note, reaches, start


async def catch_all(work):
    for _ in range(10_000):  # a regression must not hang the tests
        try:
            await work()
            await asyncio.sleep(60)
        except BaseException:  # noqa: BLE001
            effects.append("caught")


async def in_generator(_):
    async def events():
        yield await catch_all(lambda: workflow.wait("go"))

    await anext(events())


WORK = {
    "step": lambda _: workflow.step("check", note, 1),
    "call": lambda order: order.get(),
    "wait": lambda _: workflow.wait("go", timeout=60),
    "child": lambda order: order.part(1),
    "nested": lambda order: catch_all(order.get),
    "tasks": lambda order: asyncio.gather(catch_all(order.get), order.get()),
    "generator": in_generator,
}


@pytest.mark.parametrize("work", WORK)
async def test_catch_all_loop_is_freed_without_running(cluster, work):
    loops = weakref.WeakSet()

    async def script(order):
        loops.add(asyncio.get_running_loop())
        await catch_all(lambda: WORK[work](order))

    await reaches(await start(cluster, script), "waiting")
    await evict(cluster)
    caught = effects.count("caught")
    gc.collect()

    assert effects.count("caught") == caught < 1000
    assert not loops


ABANDONED = """
import asyncio, gc
from dbgrains import Cluster, Grain, workflow

class Monitor(Grain):
    @workflow
    async def watch(self) -> None:
        try:
            await asyncio.sleep(60)
        except BaseException as error:
            print("unwound by", type(error).__name__)
        while True:
            try:
                await workflow.wait("go")
            except:
                pass

async def main():
    cluster = await Cluster("test", kinds=[Monitor]).__aenter__()
    await cluster.grain(Monitor, "shop").watch.start()

for _ in range(2):
    loop = asyncio.new_event_loop()
    loop.run_until_complete(main())
    loop.close()
    gc.collect()
"""


@pytest.mark.thorough
def test_runs_outliving_loop_are_unwound():
    ended = subprocess.run([sys.executable, "-c", ABANDONED], capture_output=True, text=True, timeout=60, check=True)

    assert ended.stdout.count("unwound by CancelledError") == 2
