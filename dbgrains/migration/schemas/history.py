"""History: the recorded schemas of one kind, in the order of their first deployments, and which of them run."""

from collections.abc import Collection, Iterable, Iterator
from copy import copy
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from dbgrains.migration.schemas.edits import StateDefaultChanged, edits_of
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Layout, Schema, Subject
from dbgrains.model.type_edits import DefaultChanged, DefaultRemoved, FieldAdded

RECENT: Final = 4
"""The last schemas stay even if they are redundant, because their code may still run, or return in a rollback."""

LINEAGE_MAX: Final = 20
"""The deployments to which a rollback is recognized even if their schemas were dropped."""


@dataclass(eq=False)
class Recorded:
    """A schema that has been deployed, and what is known about its data."""

    schema: Schema
    accepted: set[str] = field(default_factory=set)
    """The ids of the risks to its data that need no more warning, and the paths of its values that were given up."""
    retired: set[Subject] = field(default_factory=set)
    """The subjects for which it has no values, as after a migration."""
    oldest_versions: dict[str, int] = field(default_factory=dict)
    """By state, the oldest version of the values that it stands for. That is 1 for a state that is not listed."""
    rolled_back_to: str = ""
    """The digest of the earlier schema that has outlasted it, if any. Its values may still be stored."""
    had_no_state: bool = False
    """True if no grain of the kind was stored when another schema was started. It may have stored some since."""
    is_canary: bool = False
    """True while it has only run together with earlier schemas."""

    @property
    def is_rolled_back(self) -> bool:
        return bool(self.rolled_back_to)

    @property
    def state_subjects(self) -> set[Subject]:
        return {layout.subject for layout in self.schema.states.values()}

    def has_accepted(self, risk: Risk) -> bool:
        is_given_up = risk.cause is Cause.RENAMED and risk.path in self.accepted
        return is_given_up or (bool(self.accepted) and risk.id in self.accepted)

    def resume(self) -> None:
        """Code with this schema runs again, so it may store new values for any subject."""
        self.retired = set()
        self.had_no_state = False

    def merge(self, other: Recorded) -> None:
        """Make this entry stand for the data of `other` too, which has the same schema.

        What an operator has accepted stays accepted. But a claim about all the data must be true for both.
        """
        self.accepted |= other.accepted
        self.retired &= other.retired
        self.had_no_state = self.had_no_state and other.had_no_state
        for state, version in self.oldest_versions.items():
            self.oldest_versions[state] = min(version, other.oldest_versions.get(state, 1))


class History:
    def __init__(self, entries: Iterable[Recorded] = ()) -> None:
        self.entries = list(entries)
        self.lineage: list[str] = []
        """The digests of the schemas in their order, as of the last time that one was dropped, and including it."""
        self.running: set[str] | None = None
        """The digests of the schemas that members run, or ran last. None if unknown, as beside members of 0.11.0."""

    def copy(self) -> History:
        """Later starts do not change the copy."""
        copied = History(map(copy, self.entries))
        copied.running = self.running
        return copied

    @property
    def state_layouts(self) -> list[Layout]:
        """The layout of each state in each recorded schema."""
        return [layout for entry in self.entries for layout in entry.schema.states.values()]

    def find(self, schema: Schema) -> Recorded | None:
        return next((entry for entry in self.entries if entry.schema.digest == schema.digest), None)

    def is_running(self, entry: Recorded) -> bool:
        return entry.schema.digest in (self.running or ())

    @property
    def deployed(self) -> list[Recorded]:
        """The schemas that run. If that is unknown, the one that was started last."""
        running = list(filter(self.is_running, self.entries))
        return running or [entry for entry in self.entries if not entry.is_rolled_back][-1:]

    @property
    def stopped_as_empty(self) -> list[Recorded]:
        """The schemas that no longer run, and that may have stored no grain."""
        stopped = (entry for entry in self.entries if self.running and not self.is_running(entry))
        return [entry for entry in stopped if entry.had_no_state and not entry.state_subjects <= entry.retired]

    def successor_of(self, entry: Recorded, current: Schema) -> Recorded | None:
        """The deployment that has replaced `entry` on the way to `current`, and has removed what it lacks on purpose.

        None if `entry` still runs, or was rolled back. A deployment that was itself rolled back has replaced nothing.
        """
        if entry.is_rolled_back or self.is_running(entry):
            return None
        own = self.find(current)
        return next((later for later in self.after(entry) if later is own or not later.is_rolled_back), None)

    def layouts_of(self, subject: Subject) -> Iterator[tuple[Layout, int]]:
        """Each layout in which values of `subject` may be stored, with the oldest version of those values."""
        for entry in self.entries:
            if subject in entry.schema.layouts and subject not in entry.retired:
                yield entry.schema.layouts[subject], entry.oldest_versions.get(subject.name, 1)

    def upgrade_steps_of(self, subject: Subject) -> set[int]:
        """The versions of a state that may still be stored, and for which some deployment has had a function."""
        return {step for layout, oldest in self.layouts_of(subject) for step in layout.upgrades if step >= oldest}

    def oldest_version_of(self, subject: Subject) -> int:
        return min((version for _, version in self.layouts_of(subject)), default=1)

    def add(self, schema: Schema) -> Recorded:
        """Record that code with this schema starts. It may have been deployed before."""
        running = list(filter(self.is_running, self.entries))
        entry = self.find(schema)
        if entry is None:
            if running:
                self._roll_back_to(running[-1])  # any later schema was recorded, but its member has never joined
            entry = Recorded(schema, oldest_versions=self._first_versions_of(schema), is_canary=bool(running))
            self.entries.append(entry)
        entry.resume()
        if not any(later in running for later in self.after(entry)):  # otherwise an old member has only restarted
            self._roll_back_to(entry)
        return entry

    def observe(self, digests: Collection[str] | None) -> None:
        """Record that the members of the kind now run exactly these schemas. None if some member's is unknown."""
        running = [entry for entry in self.entries if entry.schema.digest in (digests or ())]
        if digests is None or len(running) < len(digests):  # `restate` has changed a digest, or the record was lost
            self.running = None
            return
        for entry in running:
            if entry is running[-1] or not self.is_running(entry):
                entry.resume()
        self.running = set(digests)
        if running:
            running[0].is_canary = False
            self._roll_back_to(running[-1])

    def _roll_back_to(self, newest: Recorded) -> None:
        newest.rolled_back_to = ""
        for later in self.after(newest):
            later.rolled_back_to = later.rolled_back_to or newest.schema.digest

    def restore(self, schema: Schema, digest: str) -> None:
        """Put a dropped schema, which the `lineage` has as `digest`, back before the ones that have followed it."""
        position = self.lineage.index(digest)
        later = (
            index for index, entry in enumerate(self.entries) if entry.schema.digest in self.lineage[position + 1 :]
        )
        restored = Recorded(schema, oldest_versions=self._first_versions_of(schema))
        self.entries.insert(next(later, len(self.entries)), restored)
        self.lineage[position] = schema.digest

    def restate(self, entry: Recorded, schema: Schema) -> None:
        """Give a deployment another description of the same code, as after one of its defaults has become a setting."""
        old, entry.schema = entry.schema.digest, schema
        self.lineage = [schema.digest if digest == old else digest for digest in self.lineage]
        if self.running:
            self.running = {schema.digest if digest == old else digest for digest in self.running}
        for later in self.entries:
            if later.rolled_back_to == old:
                later.rolled_back_to = schema.digest

    def _first_versions_of(self, schema: Schema) -> dict[str, int]:
        """By state, the oldest version that a new deployment can store, if that is above 1.

        A state that is recorded for the first time is omitted, because it may have data from before the record.
        """
        recorded_before = (layout for layout in schema.states.values() if any(self.layouts_of(layout.subject)))
        return {layout.subject.name: layout.version for layout in recorded_before if layout.version > 1}

    def add_older(self, older: History) -> None:
        """Add the history of data that is being imported. It comes before whatever runs here."""
        self._merge_common(older)
        self.entries = [entry for entry in older.entries if self.find(entry.schema) is None] + self.entries

    def add_newer(self, newer: History) -> None:
        """Add the deployments that the layout record has gained since this history was stored, as in a rollback."""
        self._merge_common(newer)
        self.entries += [entry for entry in newer.entries if self.find(entry.schema) is None]

    def _merge_common(self, other: History) -> None:
        for theirs in other.entries:
            if (ours := self.find(theirs.schema)) is not None:
                ours.merge(theirs)

    def accept(self, risk: Risk, current: Schema) -> None:
        for entry in self.others(current):
            entry.accepted.add(risk.id)
            if entry.is_rolled_back and risk.cause is Cause.RENAMED:  # each later addition would give it another id
                entry.accepted.add(risk.path)

    def retire(self, subject: Subject, current: Schema) -> None:
        """Record that all values of `subject` have the `current` schema, or that it has none."""
        for entry in self.others(current):
            entry.retired.add(subject)
        own, layout = self.find(current), current.layouts.get(subject)
        if own is not None and layout is not None and layout.version > 1:
            own.oldest_versions[subject.name] = layout.version

    def drop_retired(self, current: Schema) -> None:
        """Remove the schemas without data, except those that show what a deployment has done to one with data."""
        with_data = [
            entry
            for entry in self.others(current)
            if not entry.retired >= entry.schema.layouts.keys() | current.layouts.keys()
        ]
        needed = {self.find(current), *with_data, *(self.successor_of(entry, current) for entry in with_data)}
        self._keep_only([entry for entry in self.entries if entry in needed])

    def drop_redundant(self) -> None:
        """Remove the older schemas that add nothing to their neighbors, so that routine deployments take no space."""
        if len(self.entries) <= RECENT + 1:
            return
        first, *middle = self.entries[:-RECENT]
        kept = [first]
        for entry in middle:
            if self.is_running(entry) or not _is_redundant(kept[-1], entry, self.after(entry)[0]):
                kept.append(entry)
        self._keep_only(kept + self.entries[-RECENT:])

    def _keep_only(self, kept: list[Recorded]) -> None:
        """A dropped schema stays in the `lineage`, unless it was rolled back: its return would be no rollback."""
        if dropped := [entry for entry in self.entries if entry not in kept]:
            digests = dict.fromkeys([*self.lineage, *(entry.schema.digest for entry in self.entries)])
            undone = {entry.schema.digest for entry in dropped if entry.is_rolled_back}
            self.lineage = [digest for digest in digests if digest not in undone][-LINEAGE_MAX:]
        self.entries = kept

    def others(self, current: Schema) -> list[Recorded]:
        return [entry for entry in self.entries if entry.schema.digest != current.digest]

    def before(self, entry: Recorded) -> list[Recorded]:
        return self.entries[: self.entries.index(entry)]

    def after(self, entry: Recorded) -> list[Recorded]:
        return self.entries[self.entries.index(entry) + 1 :]


def _is_redundant(before: Recorded, entry: Recorded, after: Recorded) -> bool:
    """True if `entry` is only a step on the way from `before` to `after`, with new fields and other defaults.

    Whatever may damage its values then also shows in a comparison with one of those two.
    """
    if not _neighbors_cover_data_of(before, entry, after):
        return False
    edits_to_entry = _edited_paths(before.schema, entry.schema)
    edits_from_entry = _edited_paths(entry.schema, after.schema)
    routine_edits = (FieldAdded, DefaultChanged, StateDefaultChanged)
    if not all(issubclass(cls, routine_edits) for cls, _ in edits_to_entry | edits_from_entry):
        return False
    # An edit that `after` has undone, as in the defaults 1, 2, 1, would be invisible without `entry`.
    return edits_from_entry <= _edited_paths(before.schema, after.schema)


def _neighbors_cover_data_of(before: Recorded, entry: Recorded, after: Recorded) -> bool:
    """True if the neighbors of `entry` in its history count as having data wherever `entry` may have some."""
    return (
        before.retired <= entry.retired
        and (entry.had_no_state or not before.had_no_state)
        and (entry.is_rolled_back or not after.is_rolled_back)
        and entry.oldest_versions == after.oldest_versions
        and entry.schema.layouts.keys() <= after.schema.layouts.keys()
    )


def _edited_paths(old: Schema, new: Schema) -> set[tuple[type, str]]:
    """The class and the path of each edit from `old` to `new` that a review of the history may report."""
    edits = chain.from_iterable(edits_of(old, new).values())
    return {(type(edit), edit.path) for edit in edits if not isinstance(edit, DefaultRemoved)}
