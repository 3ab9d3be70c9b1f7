"""Registers reminders with a cluster. The public API imports this module without loading the extension."""

from typing import Final, cast

from dbgrains.core.cluster.extensions import Slot
from dbgrains.core.cluster.internals import internals
from dbgrains.jobs.queue.slot import REMINDERS
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.outbox.extension import Reminders
lazy from dbgrains.outbox.runtime import JobRuntime

REMINDERS_EXTENSION: Final[Slot[Reminders]] = Slot(REMINDERS.name, REMINDERS.missing)
"""The object that applications see as `cluster.reminders`."""

REMINDERS_RUNTIME: Final[Slot[JobRuntime]] = Slot(REMINDERS.name, REMINDERS.missing)
"""The object in `REMINDERS` with its full type, which includes the outboxes."""


def install_reminders(cluster: CoreCluster, extension: Reminders, runtime: JobRuntime | None = None) -> None:
    """Fill the slots. A custom extension that sets `cluster.reminders` serves as its own runtime."""
    runtime = runtime or cast("JobRuntime", extension)
    REMINDERS_EXTENSION.fill(cluster, extension)
    REMINDERS_RUNTIME.fill(cluster, runtime)
    REMINDERS.fill(cluster, runtime)
    internals(cluster).hooks.on_open.append(runtime.open)
