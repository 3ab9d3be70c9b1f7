"""An application with breakpoints, and with the default lease, so that `dbgrains run` enables the hard fence."""

import os
import sys
import time

from dbgrains import Cluster, Grain


class Cart(Grain):
    async def stop_at_breakpoint(self, count: int) -> None:
        breakpoint()
        assert count  # pdb stops at the next line

    async def stop_in_pdb(self, count: int) -> None:
        import pdb

        pdb.set_trace()
        assert count  # pdb stops at the next line

    async def hang_while_traced(self) -> None:
        """Looks like a process with coverage.py, a profiler, and a library that imports `pdb`."""
        import pdb  # noqa: F401

        sys.settrace(lambda *_: None)
        sys.setprofile(lambda *_: None)
        time.sleep(60)  # noqa: ASYNC251

    async def pid(self) -> int:
        return os.getpid()


def cluster() -> Cluster:
    return Cluster("shop", kinds=[Cart], redis=os.environ["DBGRAINS_REDIS"])
