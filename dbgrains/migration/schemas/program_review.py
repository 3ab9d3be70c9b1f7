"""ProgramReview: the reviews of all kinds of a program."""

from __future__ import annotations

from dbgrains.migration.schemas.program import Description, with_settings
from dbgrains.migration.schemas.record import Record
from dbgrains.migration.schemas.review import Review
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Layout, Subject


class ProgramReview:
    """Adds the program's schemas to the copy of the `record`, as if the program had started, and reviews them.

    It runs none of the application's code, so a member can create it in another thread.
    """

    def __init__(self, description: Description, record: Record) -> None:
        self.record = record
        self.schemas = {kind: with_settings(schema, record.settings) for kind, schema in description.schemas.items()}
        self.failures, self.nodes = description.failures, description.nodes
        self.unrecorded_kinds = {
            kind for kind, one in self.schemas.items() if one.states and not record.has_states(kind)
        }
        record.add(self.schemas)
        self.by_kind = {kind: Review(record.histories[kind], schema) for kind, schema in self.schemas.items()}

    @property
    def risks(self) -> list[Risk]:
        return [risk for review in self.by_kind.values() for risk in review.risks]

    @property
    def warnings(self) -> list[Risk]:
        return [risk for review in self.by_kind.values() for risk in review.warnings]

    @property
    def digests(self) -> dict[Subject, str]:
        return {subject: one for schema in self.schemas.values() for subject, one in schema.subject_digests.items()}

    def layout_of(self, subject: Subject) -> Layout | None:
        """None if the program lacks the subject, or it could not be described."""
        schema = self.schemas.get(subject.kind)
        return None if schema is None or subject in self.failures else schema.layouts.get(subject)
