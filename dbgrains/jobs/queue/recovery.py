"""Recovery: decides which due jobs an earlier activation of their queue may have started before it crashed.

Such a *recovered* job records its start, so that repeated crashes are counted: see `rules.is_tracked`. A job that does
so commits alone. Nothing stored tells a crash from a graceful restart, so every job that was due before the first read
is recovered, except for two kinds of jobs of a `@group_commit` method:

- Those that are less than `RECENT_US` overdue. A job that crashes its member soon gets older.
- Those behind the first `WINDOW_MAX` of a grain's backlog. They cannot have been in flight.
"""

from collections import Counter
from typing import Final

from dbgrains.jobs.queue.gates import WINDOW_MAX
from dbgrains.jobs.queue.routing import has_group_commit
from dbgrains.jobs.reminders.schedule import SECOND_US
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.jobs.queue.queue_calls import Call
lazy from dbgrains.model.identity import ClusterIdentity

RECENT_US: Final = 30 * SECOND_US

GRAINS_MAX: Final = 1000
"""The grains whose old backlog is counted. All old jobs of further grains are recovered."""


class Recovery:
    """For one activation of a queue, whose first read was at `first_read_us`."""

    def __init__(self, cluster: CoreCluster, first_read_us: int) -> None:
        self._cluster, self._first_read_us = cluster, first_read_us
        self._old_jobs = Counter["ClusterIdentity"]()

    def admit(self, call: Call) -> bool:
        """Count a call that is about to start. Returns True if it is recovered."""
        at_us, job = call.ticket.at_us, call.plan.call
        if at_us >= self._first_read_us:
            return False
        if job is None or not has_group_commit(self._cluster, call.receiver.kind, job.method):
            return True
        if at_us >= self._first_read_us - RECENT_US:
            return False
        if call.receiver in self._old_jobs or len(self._old_jobs) < GRAINS_MAX:
            self._old_jobs[call.receiver] += 1
        return self._old_jobs[call.receiver] <= WINDOW_MAX
