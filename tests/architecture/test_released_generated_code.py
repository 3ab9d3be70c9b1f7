"""Grains that the previous release generated from a .proto still run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.released.packages import PREVIOUS, ROOT, environment_of, unpack

pytestmark = pytest.mark.thorough

PROGRAM = """
import asyncio

from counter_grain_grain import CounterGrainActor, CounterGrainBase, get_counter_grain
from counter_grain_messages_pb2 import CounterValue
from dbgrains import Cluster, SingleNodeIdentityLookup, State

class CounterGrain(CounterGrainBase):
    async def on_started(self):
        self.value = 0

    async def increment(self):
        self.value += 1

    async def get_current_value(self):
        return CounterValue(value=self.value)

class StoredCounter(CounterGrainBase, transactional=True):
    count = State(CounterValue, default=CounterValue())

    async def increment(self):
        self.count.value.value += 1
        self.context.deactivate()

    async def get_current_value(self):
        return self.count.value

async def main():
    for factory in (CounterGrain, StoredCounter, lambda context, identity: CounterGrain(context)):
        kinds = [CounterGrainActor.kind(factory)]
        async with Cluster(name="clicks", lookup=SingleNodeIdentityLookup(), kinds=kinds) as cluster:
            counter = get_counter_grain(cluster, "c")
            await counter.increment(timeout=1.0)
            print("counted to", (await counter.get_current_value()).value)

asyncio.run(main())
"""


def test_generated_grains_still_run(tmp_path: Path):
    tree = unpack(PREVIOUS, tmp_path)
    protos, out = tree / "tests" / "typing" / "protos", tmp_path / "out"
    generate = ["-m", "dbgrains.codegen", "counter_grain.proto", "--proto-path", str(protos), "--out", str(out)]
    subprocess.run([sys.executable, *generate], env={**os.environ, **environment_of(tree)}, check=True)

    done = subprocess.run(
        [sys.executable, "-W", "error", "-c", PROGRAM],
        env={**os.environ, "PYTHONPATH": os.pathsep.join([str(ROOT), str(out)])},
        capture_output=True, text=True, check=False,
    )  # fmt: skip

    assert (done.returncode, done.stdout.count("counted to 1\n")) == (0, 3), done.stderr
