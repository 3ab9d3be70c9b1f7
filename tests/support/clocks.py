"""For tests that rely on the order of timestamps."""

from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.testing import until


async def next_tick(cluster):
    """Wait until the clock of the cluster's jobs and runs has advanced. In memory on uvloop, it counts milliseconds."""
    store = REMINDERS.for_system(cluster.system).store
    before = store.now_us
    await until(lambda: store.now_us > before)
