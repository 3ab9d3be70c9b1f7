"""ProgramReview: the reviews of all kinds of a program."""

from dbgrains.migration.schemas.admission import Refusal, losses_at, start_of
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
            kind for kind, schema in self.schemas.items() if schema.states and not record.has_states(kind)
        }
        for schema in description.schemas.values():
            self._recognize(schema)
        previous = {kind: record.histories[kind].copy() for kind in self.schemas}
        self.returning_kinds = {old: new for old, new in record.renamed_kinds.items() if self._returns(old, new)}
        """The kinds whose class this code seemed to rename before, and that have outlasted it, with the new names."""
        settled_renames = record.renamed_kinds.items() - self.returning_kinds.items()
        record.add(self.schemas)
        self.by_kind = {kind: Review(record.histories[kind], schema) for kind, schema in self.schemas.items()}
        renames = sorted(record.renamed_kinds.items() - settled_renames)
        self.losses = {renamed_kind(*pair): Refusal.ALWAYS for pair in renames}
        """The losses that may refuse a member with this code. A restart and a rollback have none."""
        for kind, schema in self.schemas.items():
            self._add_losses(schema, previous[kind])
        self.is_deployed = not renames and all(
            not history.deployed or history.find(self.schemas[kind]) in history.deployed
            for kind, history in previous.items()
        )
        """False if only other schemas of some kind are deployed, or if this code seems to rename a class."""

    def _recognize(self, described: Schema) -> None:
        """If code with this schema has started before, make the history have it as `self.schemas` describes it."""
        schema, settings = self.schemas[described.kind], self.record.settings
        history = self.record.histories[described.kind]
        if history.find(schema) is not None:
            return
        for entry in reversed(history.entries):
            if with_settings(entry.schema, settings).digest == schema.digest:
                history.restate(entry, schema)
                return
        for digest in (schema.digest, described.digest):
            if digest in history.lineage:
                history.restore(schema, digest)
                return

    def _returns(self, old: str, new: str) -> bool:
        return new in self.schemas and old not in self.schemas and self.record.histories[new].running == set()

    def _add_losses(self, schema: Schema, previous: History) -> None:
        review = self.by_kind[schema.kind]
        losses = list(losses_at(start_of(previous, schema), review, previous, schema))
        for risk, refusal in losses:  # several schemas may have the same risk
            self.losses[risk] = max(refusal, self.losses.get(risk, refusal))
        review.also_check(risk for risk, _ in losses)

    @property
    def risks(self) -> list[Risk]:
        return [risk for review in self.by_kind.values() for risk in review.risks]

    @property
    def warnings(self) -> list[Risk]:
        return [risk for review in self.by_kind.values() for risk in review.warnings]

    @property
    def digests(self) -> dict[Subject, str]:
        return {
            subject: digest for schema in self.schemas.values() for subject, digest in schema.subject_digests.items()
        }

    def layout_of(self, subject: Subject) -> Layout | None:
        """None if the program lacks the subject, or it could not be described."""
        schema = self.schemas.get(subject.kind)
        return None if schema is None or subject in self.failures else schema.layouts.get(subject)
