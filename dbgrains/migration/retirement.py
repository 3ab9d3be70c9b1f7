"""Updates the record after a migration, so that it keeps only the schemas and risks that still have data."""

from dbgrains.migration.checks.program_check import ProgramCheck
from dbgrains.migration.checks.report import Report
from dbgrains.migration.schemas.history import History
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.record import Record
from dbgrains.migration.schemas.renamed_kinds import renamed_kind
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Role, Schema, Subject


def record_acceptance(check: ProgramCheck, record: Record) -> None:
    """Remember in `record` what the operator has passed to `--accept`, so that members neither refuse nor warn."""
    for risk in check.review.risks:
        if check.acceptance.covers(risk):
            record.histories[risk.subject.kind].accept(risk, check.review.schemas[risk.subject.kind])
    for old_kind, new_kind in list(check.review.record.renamed_kinds.items()):
        if check.acceptance.covers(risk := renamed_kind(old_kind, new_kind)):
            record.renamed_kinds.pop(old_kind, None)
            for entry in record.histories[old_kind].entries:  # another service may host it, and rename it later
                entry.accepted.add(risk.id)


def retire_schemas(check: ProgramCheck) -> None:
    """Forget what a complete migration has made obsolete. Call it only if all members run the migrated code."""
    _accept_risks_without_data(check)
    _give_up_removed_fields(check)
    for kind, current in check.review.schemas.items():
        _retire_old_schemas(check, check.review.record.histories[kind], current)


def _accept(risk: Risk, review: ProgramReview) -> None:
    """Mark a risk as accepted in the history of its kind."""
    kind = risk.subject.kind
    review.record.histories[kind].accept(risk, review.schemas[kind])


def _accept_risks_without_data(check: ProgramCheck) -> None:
    """The migration has seen all stored values. A risk that affects none of them needs no more warning."""
    subjects_with_findings, reported_paths = check.report.damaged, check.report.paths
    for risk in check.review.risks:
        if risk.subject not in subjects_with_findings and risk.path not in reported_paths:
            _accept(risk, check.review)


def _give_up_removed_fields(check: ProgramCheck) -> None:
    """Remember the harmless removals. Otherwise a later check would take such a stored field for a renamed one."""
    harmless_removals = check.report.removed.keys() - check.report.paths
    check.review.record.abandoned |= harmless_removals


def _retire_old_schemas(check: ProgramCheck, history: History, current: Schema) -> None:
    """Remove the schemas from the `history` of a kind that no stored value has any more."""
    undescribed = check.review.failures.keys()  # their values were not checked
    for subject in _checked_subjects(history, current) - undescribed:
        if _is_migrated(subject, check.report):
            history.retire(subject, current)
    history.drop_retired(current)


def _checked_subjects(history: History, current: Schema) -> set[Subject]:
    """A message class that the program lacks may belong to another program. Any other subject was removed."""
    recorded = {subject for entry in history.entries for subject in entry.schema.layouts}
    return {subject for subject in recorded if subject in current.layouts or subject.role is not Role.MESSAGE}


def _is_migrated(subject: Subject, report: Report) -> bool:
    """True if all stored values of `subject` are in their current form, and none has a finding or a question."""
    has_old_values = report.outdated[subject] or report.removed[subject.path]
    return not has_old_values and subject not in report.damaged | report.questioned
