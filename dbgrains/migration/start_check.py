"""Records a member's schemas when it starts, and warns of the risks to stored data. `doctor` repeats those warnings.

A member cannot afford to scan the data. It looks only for signs that a risk has no data at all.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.interfaces.capabilities import capability
from dbgrains.interfaces.schema_store import SchemaStore
from dbgrains.logger import get_logger
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Report
from dbgrains.migration.checks.work_check import WorkCheck
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Subject
from dbgrains.pubsub.persistence.retention import KEEP_LABEL
from dbgrains.reminders.slot import REMINDERS
from dbgrains.reminders.store import ListedReminders, ReminderStore, StoredReminder
from dbgrains.util.daemon_threads import in_new_thread

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster

SEARCH_S: Final = 1.0
"""The time for the search for grains, and again for jobs. After it, a member assumes that there are some."""

_CONCURRENCY: Final = 20

log = get_logger(__name__)


class Warnings(NamedTuple):
    risks: list[Risk]
    empty_kinds: set[str]
    """The kinds whose risks are omitted, because none of their grains is stored."""


async def check_at_start(cluster: CoreCluster, store: SchemaStore) -> None:
    """Compare the member's code with the recorded schemas, log a warning for each risk, and record its own schemas."""
    review = await review_of(cluster, await Record.read(store))
    warnings = await warnings_of(cluster, review, store, reminders_of(cluster))
    for risk in warnings.risks:
        log.warning(
            "this code may misread stored data",
            cluster=cluster.name, field=risk.path, consequence=risk.consequence, help=risk.remedy,
        )  # fmt: skip
    _mark_old_schemas_as_empty(review, warnings.empty_kinds)
    await review.record.save(store)


def _mark_old_schemas_as_empty(review: ProgramReview, empty_kinds: set[str]) -> None:
    """Record that the earlier schemas of the `empty_kinds` have no data, because no grain is stored yet.

    Without this mark, the next start would find the grains that this code stores, and take them for old data.
    """
    for kind in empty_kinds & review.schemas.keys():
        for entry in review.record.histories[kind].others(review.schemas[kind]):
            entry.had_no_state = True


async def review_of(program: CoreCluster, record: Record) -> ProgramReview:
    """The comparison runs in a thread, because a long history would block a serving member."""
    return await in_new_thread(partial(ProgramReview, describe(program), record), "dbgrains review")


def reminders_of(cluster: CoreCluster) -> ReminderStore | None:
    with suppress(ConfigError):
        return REMINDERS.require(cluster).store
    return None


async def warnings_of(
    program: CoreCluster, review: ProgramReview, store: SchemaStore, reminders: ReminderStore | None
) -> Warnings:
    """The risks of the `review` to warn of: all but those for which a quick search shows that no data exists."""
    risks = await _without_risks_to_absent_jobs(program, review, reminders)
    empty_kinds = await _kinds_without_grains(store, {kind for risk in risks for kind in _kinds_storing(risk.subject)})

    def has_no_data(risk: Risk) -> bool:
        kinds = _kinds_storing(risk.subject)
        return bool(kinds) and kinds <= empty_kinds

    return Warnings([risk for risk in risks if not has_no_data(risk)], empty_kinds)


async def _without_risks_to_absent_jobs(
    program: CoreCluster, review: ProgramReview, reminders: ReminderStore | None
) -> list[Risk]:
    """The arguments of a method are stored only in a job. So an edit of its parameters matters only if a job exists.

    The same is true for a message class, unless a persistent topic may store it too.
    """
    has_persistent_topics = any(KEEP_LABEL in labels() for labels in internals(program).hooks.labels)
    stored_only_in_jobs = (Role.METHOD,) if has_persistent_topics else (Role.METHOD, Role.MESSAGE)
    risks = review.warnings
    if not any(risk.subject.role in stored_only_in_jobs for risk in risks):
        return risks
    if (jobs := await _check_jobs(program, review, reminders)) is None:  # they could not be listed
        return risks
    return [risk for risk in risks if risk.subject.role not in stored_only_in_jobs or _affects_jobs(risk, jobs)]


def _kinds_storing(subject: Subject) -> set[str]:
    """The kinds whose grains may have a subject's values. The runs of a workflow are a kind of their own."""
    if subject.role is Role.WORKFLOW:
        return {subject.kind, subject.path}
    return {subject.kind} if subject.role is Role.STATE else set()


async def _kinds_without_grains(store: SchemaStore, kinds: Collection[str]) -> set[str]:
    """The `kinds` that have no stored grain, as far as a short search can tell."""
    empty = set()
    with suppress(TimeoutError, DbgrainsError):  # for example without permission to SCAN
        async with asyncio.timeout(SEARCH_S):
            for kind in sorted(kinds):
                if not await store.has_grains(kind):
                    empty.add(kind)
    return empty


async def _check_jobs(program: CoreCluster, review: ProgramReview, reminders: ReminderStore | None) -> Report | None:
    """Try the code on all stored jobs. Returns None if they cannot be listed, or not in time."""
    check = ProgramCheck(program, review)
    if reminders is None:
        return check.report
    if (listed := capability(reminders, ListedReminders)) is None:
        return None
    work = WorkCheck(check)
    with suppress(TimeoutError, DbgrainsError):
        async with asyncio.timeout(SEARCH_S):
            async for entry in _entries_in(listed):
                work.check_entry(entry)
        return check.report
    return None


async def _entries_in(store: ListedReminders) -> AsyncIterator[StoredReminder]:
    async for grains in store.grains(""):
        for first in range(0, len(grains), _CONCURRENCY):
            for entries in await asyncio.gather(*map(store.of_grain, grains[first : first + _CONCURRENCY])):
                for entry in entries:
                    yield entry


def _affects_jobs(risk: Risk, jobs: Report) -> bool:
    """A new key damages no stored job, but old members cannot read the next one."""
    return risk.subject in jobs.damaged or (risk.cause is Cause.NEW_KEY and jobs.totals[risk.subject] > 0)
