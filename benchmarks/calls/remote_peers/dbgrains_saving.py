"""The counters in dbgrains, saved to Redis with each call. Redis does not fsync here."""

from functools import partial

import uvloop

from benchmarks.calls.remote_peers import dbgrains
from benchmarks.fixtures.counter import SavingCounter

connect = partial(dbgrains.connect, kind=SavingCounter)

if __name__ == "__main__":
    uvloop.run(dbgrains.main(SavingCounter))
