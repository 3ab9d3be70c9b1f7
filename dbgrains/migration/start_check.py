"""Checks a member's schemas when it starts, and records them. `doctor` and `migrate --check` repeat that check.

The member refuses to start if its code would lose stored values, and warns of the other risks. `schemas/admission` says
which losses count. This module searches the database for their data, mostly only for any grain of the kind.
"""

import asyncio
from collections.abc import AsyncIterator, Collection
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from dbgrains.concurrency.daemon_threads import in_new_thread
from dbgrains.core.cluster.internals import internals
from dbgrains.errors import ConfigError, DbgrainsError
from dbgrains.interfaces.capabilities import capability
from dbgrains.interfaces.full_state_store import FullStateStore
from dbgrains.interfaces.schema_store import SchemaStore, schema_store_of
from dbgrains.jobs.queue.slot import REMINDERS
from dbgrains.jobs.queue.store import ListedReminders, ReminderStore, StoredReminder
from dbgrains.logs.logger import get_logger
from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Report
from dbgrains.migration.checks.work_check import WorkCheck
from dbgrains.migration.schemas.admission import Refusal
from dbgrains.migration.schemas.program import describe
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record
from dbgrains.migration.schemas.renamed_kinds import renamed_kind
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Subject
from dbgrains.migration.schemas.varying_defaults import varying_defaults
from dbgrains.migration.value_search import ValueSearch
from dbgrains.pubsub.persistence.retention import KEEP_LABEL
from dbgrains.state.store_selection import declared_state_store
lazy from dbgrains.core.cluster.cluster import CoreCluster

SEARCH_S: Final = 1.0
"""The time for the search for grains, and again for jobs. After it, a member warns as if there were some."""

LOSS_SEARCH_S: Final = 10.0
"""The time for the search for values that would be lost, and again for jobs. Only a job that is found refuses."""

_CONCURRENCY: Final = 20

log = get_logger(__name__)


class Verdict(NamedTuple):
    refusals: list[Risk]
    warnings: list[Risk]
    empty_kinds: set[str]
    """The kinds whose risks are omitted, because none of their grains is stored."""


async def check_at_start(cluster: CoreCluster, store: SchemaStore) -> tuple[ProgramReview, Verdict]:
    """Compare the member's code with the recorded schemas. The review's record is yet to be saved."""
    states, reminders = declared_state_store(cluster), reminders_of(cluster)
    review = await review_of(cluster, await Record.read(store))
    verdict = await verdict_of(cluster, review, states, reminders)
    if verdict.refusals:  # a member with the same code may have found no grain, and stored the first one since
        review = await review_of(cluster, await Record.read(store))
        verdict = await verdict_of(cluster, review, states, reminders)
    _mark_old_schemas_as_empty(review, verdict.empty_kinds)
    return review, verdict


def refuse_or_warn(cluster: CoreCluster, verdict: Verdict) -> None:
    """Raise ConfigError for the refusals, or else log the warnings."""
    if verdict.refusals:
        raise ConfigError(_refusal_of(cluster.name, verdict.refusals))
    for risk in verdict.warnings:
        log.warning(
            "this code may misread stored data",
            cluster=cluster.name, field=risk.path, consequence=risk.consequence, help=risk.remedy,
        )  # fmt: skip


def _refusal_of(cluster: str, risks: list[Risk]) -> str:
    items = "".join(f"\n{risk.path}: {risk.consequence}.\n  To fix: {risk.remedy}." for risk in risks)
    return (
        f"cluster {cluster!r}: this member does not start, because its code would lose or change stored values.{items}"
        "\nName the code for a command as in `--program app:cluster`. `dbgrains migrate --check` counts the values"
    )


def _mark_old_schemas_as_empty(review: ProgramReview, empty_kinds: set[str]) -> None:
    """Record that the other schemas of the `empty_kinds` have no data so far, because no grain is stored.

    Without this mark, the next start would find the grains that this code stores, and warn of them as old data.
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


async def verdict_of(
    program: CoreCluster, review: ProgramReview, states: FullStateStore, reminders: ReminderStore | None
) -> Verdict:
    """The risks of the `review` to refuse or to warn of: all but those for which a search shows that no data exists."""
    store = schema_store_of(states)
    assert store is not None  # the review's record is from there
    losses = await _without_second_services(review, store)
    if any(risk.cause is Cause.DEFAULT for risk in losses):
        varying = varying_defaults(program)  # they change with each restart of the same code
        losses = [risk for risk in losses if risk.cause is not Cause.DEFAULT or risk.path not in varying]
    risks = [*losses, *(risk for risk in review.warnings if risk not in losses)]

    job_roles = _roles_stored_only_in_jobs(program)
    if any(risk.subject.role in job_roles for risk in risks):
        limit_s = LOSS_SEARCH_S if any(risk.subject.role in job_roles for risk in losses) else SEARCH_S
        jobs, has_seen_all = await _check_jobs(program, review, reminders, limit_s)
        unseen = [risk for risk in risks if risk.subject.role in job_roles and not _affects_jobs(risk, jobs)]
        losses = [risk for risk in losses if risk not in unseen]
        risks = [risk for risk in risks if risk not in unseen or not has_seen_all]

    # A kind without data is never refused, however long the search in a large Redis takes.
    decisive_kinds = {kind for risk in losses for kind in _kinds_storing(risk.subject)}
    other_kinds = {kind for risk in risks for kind in _kinds_storing(risk.subject)} - decisive_kinds
    empty_kinds = await kinds_without_grains(store, decisive_kinds, None)
    empty_kinds |= await kinds_without_grains(store, other_kinds, SEARCH_S)
    risks = [risk for risk in risks if not (kinds := _kinds_storing(risk.subject)) or not kinds <= empty_kinds]

    doubtful = [risk for risk in risks if risk in losses and review.losses[risk] is not Refusal.ALWAYS]
    search = await ValueSearch(ProgramCheck(program, review), store, states).run(doubtful, LOSS_SEARCH_S)
    unconfirmed = [risk for risk in doubtful if risk not in search.confirmed]
    if search.has_seen_all:
        risks = [risk for risk in risks if risk not in unconfirmed]
    losses = [risk for risk in losses if risk not in unconfirmed or review.losses[risk] is Refusal.UNLESS_DISPROVED]
    refusals = [risk for risk in risks if risk in losses]
    return Verdict(refusals, [risk for risk in risks if risk not in losses], empty_kinds)


async def _without_second_services(review: ProgramReview, store: SchemaStore) -> list[Risk]:
    """The review's losses, except a renamed class whose new kind has grains. That may be another service's restart."""
    renames = {renamed_kind(old, new): new for old, new in review.returning_kinds.items()}
    empty_kinds = await kinds_without_grains(store, set(renames.values()), None)
    return [risk for risk in review.losses if risk not in renames or renames[risk] in empty_kinds]


def _roles_stored_only_in_jobs(program: CoreCluster) -> tuple[Role, ...]:
    """The arguments of a method are stored only in a job. So an edit of its parameters matters only if a job exists.

    The same is true for a message class, unless a persistent topic may store it too.
    """
    has_persistent_topics = any(KEEP_LABEL in labels() for labels in internals(program).hooks.labels)
    return (Role.METHOD,) if has_persistent_topics else (Role.METHOD, Role.MESSAGE)


def _kinds_storing(subject: Subject) -> set[str]:
    """The kinds whose grains may have a subject's values. The runs of a workflow are a kind of their own."""
    if subject.role is Role.WORKFLOW:
        return {subject.kind, subject.path}
    return {subject.kind} if subject.role is Role.STATE else set()


async def kinds_without_grains(store: SchemaStore, kinds: Collection[str], limit_s: float | None) -> set[str]:
    """The `kinds` that have no stored grain, as far as a search can tell in that time."""
    empty = set()
    with suppress(TimeoutError, DbgrainsError):  # for example without permission to SCAN
        async with asyncio.timeout(limit_s):
            for kind in sorted(kinds):
                if not await store.has_grains(kind):
                    empty.add(kind)
    return empty


async def _check_jobs(
    program: CoreCluster, review: ProgramReview, reminders: ReminderStore | None, limit_s: float
) -> tuple[Report, bool]:
    """Try the code on the stored jobs. The flag is False if they cannot be listed, or not all in time."""
    check = ProgramCheck(program, review)
    if reminders is None:
        return check.report, True
    if (listed := capability(reminders, ListedReminders)) is None:
        return check.report, False
    work = WorkCheck(check)
    with suppress(TimeoutError, DbgrainsError):
        async with asyncio.timeout(limit_s):
            async for entry in _entries_in(listed):
                work.check_entry(entry)
        return check.report, True
    return check.report, False


async def _entries_in(store: ListedReminders) -> AsyncIterator[StoredReminder]:
    async for grains in store.grains(""):
        for first in range(0, len(grains), _CONCURRENCY):
            for entries in await asyncio.gather(*map(store.of_grain, grains[first : first + _CONCURRENCY])):
                for entry in entries:
                    yield entry


def _affects_jobs(risk: Risk, jobs: Report) -> bool:
    """A new key damages no stored job, but old members cannot read the next one."""
    return risk.subject in jobs.damaged or (risk.cause is Cause.NEW_KEY and jobs.totals[risk.subject] > 0)
