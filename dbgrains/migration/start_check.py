"""Records a member's schemas when it starts, and warns of the edits by which it may misread stored data."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.interfaces.capabilities import capability
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.logger import get_logger
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.work_check import WorkCheck
from dbgrains.migration.schemas.edits import Edit
from dbgrains.migration.schemas.record import SchemaRecord
from dbgrains.pubsub.persistence.retention import KEEP_LABEL
from dbgrains.reminders.slot import REMINDERS
from dbgrains.reminders.store import ListedReminders, ReminderStore

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster

JOB_SCAN_S: Final = 1.0
"""Time for finding out whether an edited method has jobs. After it, a member assumes that it has."""

_CONCURRENCY: Final = 20

log = get_logger(__name__)


async def check_at_start(cluster: CoreCluster, store: SchemaStore) -> None:
    check = ProgramCheck(cluster, await SchemaRecord.read(store))
    for edit in await edits_to_report(check, reminders_of(cluster)):
        log.warning(
            "this code may misread stored data",
            cluster=cluster.name, field=edit.name, consequence=edit.change.consequence, help=edit.remedy,
        )  # fmt: skip
    check.record.add(check.schemas.values())
    await check.record.save(store)


def reminders_of(cluster: CoreCluster) -> ReminderStore | None:
    with suppress(ConfigError):
        return REMINDERS.require(cluster).store
    return None


async def edits_to_report(check: ProgramCheck, reminders: ReminderStore | None) -> list[Edit]:
    """Most methods never run as jobs, and most messages are never stored. So their edits need evidence."""
    edits = list({one.id: one for one in check.edits if not (one.is_accepted or one.is_rollback)}.values())
    retains_messages = any(KEEP_LABEL in labels() for labels in internals(check.program).hooks.labels)
    roles = ("method",) if retains_messages else ("method", "message")
    uncertain = {edit.subject for edit in edits if edit.subject.role in roles}
    if not uncertain or (reminders is not None and not await _try_checking_jobs(check, reminders)):
        return edits
    harmless = uncertain - check.report.damaged
    return [edit for edit in edits if edit.subject not in harmless]


async def _try_checking_jobs(check: ProgramCheck, reminders: ReminderStore) -> bool:
    if (listed := capability(reminders, ListedReminders)) is None:
        return False
    work = WorkCheck(check)
    with suppress(TimeoutError, DbgrainsError):
        async with asyncio.timeout(JOB_SCAN_S):
            async for grains in listed.grains(""):
                for first in range(0, len(grains), _CONCURRENCY):
                    for entries in await asyncio.gather(*map(listed.of_grain, grains[first : first + _CONCURRENCY])):
                        for entry in entries:
                            work.entry(entry)
        return True
    return False
