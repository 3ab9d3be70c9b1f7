"""A run that has passed the class and text of an error to a step continues after an upgrade."""

import os
import subprocess
import sys

import pytest

from dbgrains.testing.postgres_server import PostgresServer, binaries
from tests.released.packages import environment_of, unpack

PROGRAM = """
import asyncio, decimal, sys, pydantic
from dbgrains import *

def parse() -> None:
    pydantic.TypeAdapter(int).validate_python("many")

def read() -> None:
    raise FileNotFoundError(2, "missing", "label.pdf") from KeyError(17)

def look_up() -> None:
    raise KeyError(decimal.Decimal(7))

async def report(text: str) -> str:
    return text

class Order(Grain):
    @workflow
    async def fulfil(self) -> list[str]:
        texts = []
        for _ in range(2):
            for function in (parse, read, look_up):
                try:
                    await workflow.options(attempts=1).step("try", function)
                except Exception as error:
                    text = f"{type(error).__name__}: {str(error)[:30]} from {error.__cause__}"
                    if function is look_up:
                        text = f"{type(error) is KeyError} {error} {error!r}"
                    texts.append(await workflow.step("report", report, text))
            await workflow.wait("continue")
        return texts

async def main():
    async with Cluster("shop", kinds=[Order], postgres=sys.argv[1]) as cluster:
        run = await cluster.grain(Order, "17").fulfil.options(key="a").start()
        while (await run.status()).state == "running":
            await asyncio.sleep(0.05)
        if sys.argv[2] == "new":
            await run.signal("continue")
            await run.signal("continue")
            for text in await run.result():
                print(">", text)

asyncio.run(main())
"""


def output_of(dsn, release, environment):
    command = [sys.executable, "-c", PROGRAM, dsn, release]
    output = subprocess.check_output(command, env=os.environ | environment, text=True, timeout=120)
    return [line.removeprefix("> ") for line in output.splitlines() if line.startswith("> ")]


DETAILED = ["ValidationError: 1 validation error for int", "FileNotFoundError: [Errno 2] missing: 'label.pdf' from 17"]
COPIES = {
    "0.5.0": [
        "ValueError:  from None",
        "FileNotFoundError: [Errno 2] missing from None",
        """True "Decimal('7')" KeyError("Decimal('7')")""",
    ],
    "0.6.0": [*DETAILED, """False Decimal('7') KeyError("Decimal('7')")"""],
}


@pytest.mark.skipif(binaries() is None, reason="PostgreSQL is not installed")
@pytest.mark.parametrize("release", COPIES)
def test_errors_before_upgrade_replay_as_they_ran(release, tmp_path):
    with PostgresServer() as server:
        output_of(server.dsn, "old", environment_of(unpack(release, tmp_path)))

        texts = output_of(server.dsn, "new", {})

    assert texts == [*COPIES[release], *DETAILED, "True Decimal('7') KeyError(Decimal('7'))"]
