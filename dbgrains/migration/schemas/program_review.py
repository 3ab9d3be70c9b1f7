"""ProgramReview: the reviews of all kinds of a program."""

from __future__ import annotations

from dbgrains.migration.schemas.history import History
from dbgrains.migration.schemas.program import Description, with_settings
from dbgrains.migration.schemas.record import Record
from dbgrains.migration.schemas.renamed_kinds import renamed_kind
from dbgrains.migration.schemas.review import Review
from dbgrains.migration.schemas.risks import Risk
from dbgrains.migration.schemas.schema import Layout, Schema, Subject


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
        new_kinds = [kind for kind, schema in description.schemas.items() if not self._recognize(schema)]
        previous = {kind: record.histories[kind].latest for kind in self.schemas}
        self.is_deployed = all(
            latest is None or latest.schema.digest == self.schemas[kind].digest for kind, latest in previous.items()
        )
        """False if another schema of some kind was started last, or if this code seems to rename a class."""
        known_renames = set(record.renamed_kinds.items())
        record.add(self.schemas)
        self.by_kind = {kind: Review(record.histories[kind], schema) for kind, schema in self.schemas.items()}
        self.new_losses = [renamed_kind(*pair) for pair in sorted(record.renamed_kinds.items() - known_renames)]
        """The losses that begin with this code. A restart and a rollback have none."""
        self.is_deployed &= not self.new_losses
        for kind in new_kinds:
            self.new_losses += self._losses_since_previous(kind)

    def _recognize(self, described: Schema) -> bool:
        """True if code with this schema has started before. The history then has it, as `self.schemas` describes it."""
        schema, settings = self.schemas[described.kind], self.record.settings
        history = self.record.histories[described.kind]
        if history.find(schema) is not None:
            return True
        for entry in reversed(history.entries):
            if with_settings(entry.schema, settings).digest == schema.digest:
                history.restate(entry, schema)
                return True
        for digest in (schema.digest, described.digest):
            if digest in history.lineage:
                history.restore(schema, digest)
                return True
        return False

    def _losses_since_previous(self, kind: str) -> list[Risk]:
        """Refusing a loss that the previous deployment already has would save nothing, and might block a fix."""
        losses = [risk for risk in self.by_kind[kind].warnings if risk.is_loss]
        before = History(self.record.histories[kind].others(self.schemas[kind]))
        if not losses or before.latest is None:
            return losses
        inherited = {risk.id for risk in Review(before, before.latest.schema).warnings}
        return [risk for risk in losses if risk.id not in inherited]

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
