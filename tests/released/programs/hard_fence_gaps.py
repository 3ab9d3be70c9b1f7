"""A method blocks the event loop beyond its lease: in PID 1, and after a slow import of `pdb`."""

import subprocess
import sys

from dbgrains.testing import EmbeddedRedis
from tests.released.programs._pid1 import as_pid1

SHOP = """
import os, sys, time
import dbgrains

class SlowVolume:
    def find_spec(self, name, *_):
        if name == "cmd":
            time.sleep(6)

class Order(dbgrains.Grain):
    async def pay(self) -> None:
        print("blocking", flush=True)
        if sys.argv[1] == "pdb":
            sys.meta_path.insert(0, SlowVolume())
            import pdb
        else:
            time.sleep(6)
        os._exit(0)

async def buy(cluster):
    await cluster.grain(Order, "17", timeout=30).pay()

dbgrains.run(dbgrains.Cluster(sys.argv[1], kinds=[Order], redis=sys.argv[2]), until=buy)
"""

with EmbeddedRedis(skip_quarantine=True) as redis:
    members = {
        name: subprocess.Popen([*command, name, redis.url], stdout=subprocess.PIPE, text=True)
        for name, command in {"pid1": as_pid1(SHOP), "pdb": [sys.executable, "-c", SHOP]}.items()
    }
    for name, member in members.items():
        assert "blocking" in member.communicate()[0].splitlines()
        print(f"{name}: exit code {member.returncode}")
