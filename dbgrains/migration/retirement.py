"""Updates the record after a migration, so that it keeps only the schemas and risks that still have data."""

from __future__ import annotations

from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Report
from dbgrains.migration.schemas.history import History
from dbgrains.migration.schemas.renamed_kinds import renamed_kind
from dbgrains.migration.schemas.schema import Role, Schema, Subject


def record_acceptance(check: ProgramCheck) -> None:
    """Add what the operator has accepted to the copy of the record."""
    review, record = check.review, check.review.record
    for risk in filter(check.acceptance.covers, review.risks):
        record.histories[risk.subject.kind].accept(risk.id, review.schemas[risk.subject.kind])
    for old, new in list(record.renamed_kinds.items()):
        if check.acceptance.covers(renamed_kind(old, new)):
            del record.renamed_kinds[old]
            record.abandoned.add(old)


def retire_schemas(check: ProgramCheck) -> None:
    """Update the copy of the record after a migration that has seen all data, and only members with its code.

    A risk that no value has confirmed is accepted. A subject whose values are all current needs no other schema.
    """
    review, record, report = check.review, check.review.record, check.report
    damaged, open_paths = report.damaged, report.paths
    for risk in review.risks:
        if risk.subject not in damaged and risk.path not in open_paths:
            record.histories[risk.subject.kind].accept(risk.id, review.schemas[risk.subject.kind])
    record.abandoned |= report.removed.keys() - open_paths
    for kind, current in review.schemas.items():
        history = record.histories[kind]
        for subject in _checked_subjects(history, current) - review.failures.keys():
            if _is_migrated(subject, report):
                history.retire(subject, current)
        history.drop_retired(current)


def _checked_subjects(history: History, current: Schema) -> set[Subject]:
    """A message class that the program lacks may belong to another program. Any other subject was removed."""
    recorded = {subject for entry in history.entries for subject in entry.schema.layouts}
    return {subject for subject in recorded if subject in current.layouts or subject.role is not Role.MESSAGE}


def _is_migrated(subject: Subject, report: Report) -> bool:
    has_old_values = report.outdated[subject] or report.removed[subject.path]
    return not has_old_values and subject not in report.damaged | report.questioned
