"""Steps with large, untyped arguments replay from the journals of released versions."""

import os
import subprocess
import sys

import pytest

from tests.multiprocess.support.databases import server_url
from tests.released.packages import environment_of, releases_since, unpack

# The arguments are too large for a stable digest, so only the digest of their encoding can match.
PROGRAM = """
import asyncio, dataclasses, datetime, sys
import dbgrains
from dbgrains import Cluster, Grain, workflow

if dbgrains.__version__ == "0.8.0":
    Price = dataclasses.make_dataclass("Price", [("amount", int)])
else:
    Price = dataclasses.make_dataclass("Price", [("cents", int, dataclasses.field(metadata={"stored_as": "amount"}))])

ROWS = [{"name": f"n{n}", "id": n, "tags": ("a", "b"), "address": {"zip": b"1", "city": None}} for n in range(5000)]
ARGUMENTS = [ROWS, [*ROWS, {"day": datetime.date(2030, 5, 1)}], [*ROWS, {"prices": [Price(500)]}]]

async def load(rows: list) -> str:
    return dbgrains.__version__

class Import(Grain):
    @workflow
    async def run(self) -> list[str]:
        releases = [await workflow.step("load", load, rows) for rows in ARGUMENTS]
        await workflow.wait("continue")
        return releases

async def main():
    async with Cluster("shop", kinds=[Import], redis=sys.argv[1]) as cluster:
        run = await cluster.grain(Import, "17").run.options(key="a").start()
        while (await run.status()).state == "running":
            await asyncio.sleep(0.05)
        if sys.argv[2] == "new":
            await run.signal("continue")
            print(">", *await run.result())

asyncio.run(main())
"""


def output_of(url, release, environment):
    command = [sys.executable, "-c", PROGRAM, url, release]
    return subprocess.check_output(command, env=os.environ | environment, text=True, timeout=120).splitlines()


@pytest.mark.parametrize("release", releases_since("0.8.0"))
def test_steps_with_dicts_are_replayed_and_not_repeated(release, tmp_path):
    with server_url("redis") as url:
        output_of(url, "old", environment_of(unpack(release, tmp_path)))

        output = output_of(url, "new", {})

    assert f"> {release} {release} {release}" in output
