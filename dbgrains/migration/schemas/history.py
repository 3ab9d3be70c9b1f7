"""History: the recorded schemas of one kind, in the order of their first deployments."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from typing import Final

from dbgrains.migration.schemas.edits import StateDefaultChanged, edits_of
from dbgrains.migration.schemas.schema import Layout, Schema, Subject
from dbgrains.model.type_edits import DefaultChanged, FieldAdded

RECENT: Final = 4
"""The last schemas stay even if they are redundant, because their code may still run, or return in a rollback."""


@dataclass(eq=False)
class Recorded:
    """A schema that has been deployed, and what is known about its data."""

    schema: Schema
    accepted: set[str] = field(default_factory=set)
    """The ids of the risks to its data that need no more warning."""
    retired: set[Subject] = field(default_factory=set)
    """The subjects whose values a migration has all brought to another schema."""
    oldest_versions: dict[str, int] = field(default_factory=dict)
    """By state, the oldest version of the values that it stands for. That is 1 for a state that is not listed."""
    rolled_back_to: str = ""
    """The digest of the earlier schema that was started after it, if any."""
    had_no_state: bool = False
    """True if no grain of the kind was stored when another schema was started."""

    @property
    def is_rolled_back(self) -> bool:
        return bool(self.rolled_back_to)


class History:
    def __init__(self, entries: Iterable[Recorded] = ()) -> None:
        self.entries = list(entries)

    def find(self, schema: Schema) -> Recorded | None:
        return next((entry for entry in self.entries if entry.schema.digest == schema.digest), None)

    def successor_of(self, entry: Recorded) -> Recorded | None:
        """The deployment that has replaced `entry`, if any. One that was rolled back has replaced nothing."""
        restored = (one for one in self.entries if one.schema.digest == entry.rolled_back_to)
        return next(chain(restored, (later for later in self._after(entry) if not later.is_rolled_back)), None)

    def layouts_of(self, subject: Subject) -> Iterator[tuple[Layout, int]]:
        """Each layout in which values of `subject` may be stored, with the oldest version of those values."""
        for entry in self.entries:
            if subject in entry.schema.layouts and subject not in entry.retired:
                yield entry.schema.layouts[subject], entry.oldest_versions.get(subject.name, 1)

    def oldest_version_of(self, subject: Subject) -> int:
        return min((version for _, version in self.layouts_of(subject)), default=1)

    def add(self, schema: Schema) -> Recorded:
        """Record that code with this schema starts. It may have been deployed before."""
        entry = self.find(schema)
        if entry is None:
            # The first layout of a state also stands for the data from before the record, which has any version.
            known = (layout for layout in schema.states.values() if any(self.layouts_of(layout.subject)))
            versions = {layout.subject.name: layout.version for layout in known if layout.version > 1}
            self.entries.append(entry := Recorded(schema, oldest_versions=versions))
        entry.retired, entry.rolled_back_to, entry.had_no_state = set(), "", False
        for later in self._after(entry):
            later.rolled_back_to = later.rolled_back_to or schema.digest
        return entry

    def add_older(self, older: History) -> None:
        """Add the history of data that is being imported. It comes before whatever runs here."""
        unknown = []
        for entry in older.entries:
            if (known := self.find(entry.schema)) is None:
                unknown.append(entry)
                continue
            known.accepted |= entry.accepted
            known.retired &= entry.retired
            known.had_no_state &= entry.had_no_state
            known.oldest_versions = {
                name: min(version, entry.oldest_versions.get(name, 1))
                for name, version in known.oldest_versions.items()
            }
        self.entries = unknown + self.entries

    def accept(self, risk_id: str, current: Schema) -> None:
        for entry in self.others(current):
            entry.accepted.add(risk_id)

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
        needed = {self.find(current), *with_data, *map(self.successor_of, with_data)}
        self.entries = [entry for entry in self.entries if entry in needed]

    def drop_redundant(self) -> None:
        """Remove the older schemas that add nothing to their neighbors, so that routine deployments take no space."""
        if len(self.entries) <= RECENT + 1:
            return
        first, *middle = self.entries[:-RECENT]
        kept = [first]
        for entry in middle:
            if not _is_redundant(kept[-1], entry, self._after(entry)[0]):
                kept.append(entry)
        self.entries = kept + self.entries[-RECENT:]

    def others(self, current: Schema) -> list[Recorded]:
        return [entry for entry in self.entries if entry.schema.digest != current.digest]

    def _after(self, entry: Recorded) -> list[Recorded]:
        return self.entries[self.entries.index(entry) + 1 :]


def _is_redundant(before: Recorded, entry: Recorded, after: Recorded) -> bool:
    """True if `entry` is only a step on the way from `before` to `after`, with new fields and other defaults.

    Whatever may damage its values then also shows in a comparison with one of those two.
    """
    is_covered = before.retired <= entry.retired and before.had_no_state <= entry.had_no_state
    if not is_covered or after.is_rolled_back > entry.is_rolled_back or entry.oldest_versions != after.oldest_versions:
        return False
    if not entry.schema.layouts.keys() <= after.schema.layouts.keys():
        return False
    steps = _edited_paths(before.schema, entry.schema), _edited_paths(entry.schema, after.schema)
    if not all(issubclass(cls, FieldAdded | DefaultChanged | StateDefaultChanged) for step in steps for cls, _ in step):
        return False
    _, last_step = steps
    return last_step <= _edited_paths(before.schema, after.schema)


def _edited_paths(old: Schema, new: Schema) -> set[tuple[type, str]]:
    return {(type(edit), edit.path) for edits in edits_of(old, new).values() for edit in edits}
