"""A process that opens and aborts TLS connections to members: python -m tests.long.chaos.stranger FOLDER PORT ..."""

import asyncio
import random
import sys
from pathlib import Path

from dbgrains.testing.member_process import announce, parent_gone
from tests.long.chaos.member import LOOPBACK
from tests.support.certificates import break_off, files_in

PAUSE_S = 0.5
"""Members have two processors and a load to carry as well."""


async def main(folder: str, *ports: str) -> None:
    """Until the parent is gone."""
    breaking = [
        asyncio.create_task(
            break_off(LOOPBACK, int(port), files_in(Path(folder)), random.Random(port), pause_s=PAUSE_S)
        )
        for port in ports
    ]
    announce(ready=True)
    await parent_gone()
    for one in breaking:
        one.cancel()
    await asyncio.gather(*breaking, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
