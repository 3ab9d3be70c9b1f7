"""Deletes an expired run without activating it, which would cost half as much as the run itself.

The write that ends a run stores its own token and version in the run's job, as an `Expiry`. At the due time, the queue
sends the deletion as a late write of that activation. The store rejects it if the run has changed or may be in use, and
the queue then calls `RunGrain.advance`. A job without an `Expiry` always calls it.

PostgreSQL cannot tell whether the writing activation still exists. So that activation ends shortly before the expiry.
"""

from typing import Final

from dbgrains.interfaces.past_activation import PastActivation
from dbgrains.interfaces.state_store import ReminderWrite, SaveCode, Write
from dbgrains.jobs.queue.calls import RUN_JOB
from dbgrains.jobs.queue.rules import Expiry
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.reminders.schedule import SECOND_US
from dbgrains.state.store_selection import declared_state_store
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.model.identity import ClusterIdentity
lazy from dbgrains.state.commit.writer import StateWriter
lazy from dbgrains.workflows.records import Record

LEAVE_EARLY_US: Final = SECOND_US // 2
"""The activation ends this long before the expiry, so that its last requests and its release precede the deletion."""


def expiry_of(record: Record, writer: StateWriter, now_us: int) -> Expiry | None:
    """For the job in the writer's next write. None if deleting the run needs more than one write, or is imminent."""
    if record.ending is None or record.timer_us is None or record.timer_us <= now_us + LEAVE_EARLY_US:
        return None
    if record.readers or record.tickets or not writer.store._forgets_inactive_grains:
        return None
    return Expiry(record.timer_us, writer.context.token, writer.version + 1)


async def delete_expired_run(cluster: CoreCluster, run: ClusterIdentity, expiry: Expiry) -> bool:
    """Return False if nothing was deleted. Like any deletion, this keeps the run's due calls to others."""
    store, now_us = declared_state_store(cluster), REMINDERS.for_system(cluster.system).store.now_us
    if now_us < expiry.at_us or not store._forgets_inactive_grains:
        return False
    deletion = Write(reminders={RUN_JOB: ReminderWrite()}, forgets=True)
    reply = await store.write(PastActivation(run, expiry.token, cluster.system), expiry.version, deletion)
    return reply.code is SaveCode.OK
