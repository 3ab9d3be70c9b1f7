"""ProgramCheck: an application's schemas and edits, and the report that the checks of its data share."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from dbgrains.migration.checks.report import Report
from dbgrains.migration.checks.value_check import ValueCheck, Verdict
from dbgrains.migration.schemas.edits import edits_of, is_named, successor_of
from dbgrains.migration.schemas.program import schemas_of
from dbgrains.migration.schemas.record import SchemaRecord
from dbgrains.migration.schemas.schema import Subject
from dbgrains.migration.schemas.type_changes import Change
from dbgrains.model.identity import ClusterIdentity

if TYPE_CHECKING:
    from dbgrains.core.cluster.cluster import CoreCluster


class ProgramCheck:
    """`accepted` names edits to accept besides those in the `record`."""

    def __init__(self, program: CoreCluster, record: SchemaRecord, accepted: Collection[str] = ()) -> None:
        self.program = program
        self.record = record
        self.schemas, self.skipped = schemas_of(program, record.settings)
        self.edits = [
            edit._replace(is_accepted=edit.is_accepted or is_named(edit.name, accepted))
            for edit in edits_of(self.schemas, record)
        ]
        self.report = Report()
        for edit in self.edits:  # a moved field is lost in future writes and calls, whatever is stored now
            if edit.change.cause == "moved" and not (edit.is_accepted or edit.is_rollback):
                self.report.add_finding(edit.subject, edit.change)
        self._accepted = accepted
        self._successors: dict[str, str | None] = {}
        self._checks: dict[Subject, ValueCheck] = {}

    def of(self, subject: Subject) -> ValueCheck:
        if subject not in self._checks:
            self._checks[subject] = ValueCheck(subject, self.record, self.edits, self._accepted)
        return self._checks[subject]

    def count(self, subject: Subject, verdict: Verdict, example: str) -> None:
        self.report.totals[subject] += 1
        if verdict.damage:
            self.report.add(subject, verdict.damage, example)
        self.report.outdated[subject] += verdict.is_outdated
        if verdict.removed and subject.role == "state" and not verdict.damage:
            self.report.removed.update({f"{subject}{path}" for path in verdict.removed})

    def count_unhosted(self, grain: ClusterIdentity) -> None:
        """Report a grain whose kind the program lacks, if a new kind has the same states."""
        if grain.kind not in self._successors:
            self._successors[grain.kind] = successor_of(grain.kind, self.schemas.values(), self.record)
        if (new := self._successors[grain.kind]) and grain.kind not in self._accepted:
            consequence = f"its class seems to have been renamed to {new!r}, whose grains start empty"
            change = Change("", "renamed", consequence, f"declare the class with kind={grain.kind!r}")
            self.count(Subject("state", grain.kind, ""), Verdict([change]), str(grain))
