"""Review: compares the current schema of a kind with its history, and collects the risks that are not accepted."""

import json
from collections.abc import Collection, Iterable, Iterator
from itertools import chain

from dbgrains.migration.schemas.edits import (
    Edits,
    StateDefaultChanged,
    UpgradeAdded,
    UpgradeRemoved,
    edits_of,
)
from dbgrains.migration.schemas.history import History, Recorded
from dbgrains.migration.schemas.losses import Losses, Removal
from dbgrains.migration.schemas.risks import Cause, Risk, risk_of
from dbgrains.migration.schemas.schema import Role, Schema, Subject
from dbgrains.model.type_edits import (
    ChoiceRemoved,
    DefaultChanged,
    DefaultRemoved,
    Edit,
    FieldAdded,
    FieldRemoved,
    KeyChanged,
)

_VISIBLE_IN_DATA = (Cause.RENAMED, Cause.REMOVED, Cause.UPGRADE)
"""For these, a value itself shows which code has stored it."""


class Review:
    """`history` includes the `current` schema."""

    def __init__(self, history: History, current: Schema) -> None:
        self._history, self._current = history, current
        self._edits = {entry: self._edits_since(entry) for entry in history.others(current)}
        edits = [pair for since_one in self._edits.values() for pair in _flat(since_one)]
        self.added_paths = {edit.path for _, edit in edits if isinstance(edit, FieldAdded)}
        """The fields and states that some recorded schema lacks."""
        self.removed_paths = {edit.path for _, edit in edits if isinstance(edit, FieldRemoved)}
        self.rekeyed_subjects = {subject for subject, edit in edits if isinstance(edit, KeyChanged)}
        """The subjects with a field that some recorded schema would not find under its current key."""
        own = history.find(current)
        self._later = [] if own is None else history.after(own)
        """The schemas that were first deployed after the current one, which is then a rollback."""
        self._risks = {entry: self._open_risks_to(entry) for entry in self._edits}
        self.risks = _distinct(
            risk
            for entry, risks in self._risks.items()
            for risk in risks
            if self._is_predecessor(entry) or risk.cause in _VISIBLE_IN_DATA
        )
        """What a check of the data looks for."""

    @property
    def warnings(self) -> list[Risk]:
        """The risks that a starting member logs, because they probably have data. Questions are left to the check."""
        return _distinct(
            risk
            for entry, risks in self._risks.items()
            if self._is_predecessor(entry)
            for risk in risks
            if not risk.is_question and not (entry.had_no_state and risk.subject.role is Role.STATE)
        )

    def notes(self) -> Iterator[str]:
        """What to know for a rolling deployment from the last other schema."""
        deployed = [entry for entry in self._edits if self._is_predecessor(entry)]
        if deployed:
            yield from new_choice_notes(deployed[-1].schema, self._current, skipped=deployed[-1].retired)

    def losses_of(self, other: Schema) -> list[Risk]:
        """How the current code would silently ignore or change the values of another schema, if that has stored any."""
        entry = self._history.find(other)
        return [] if entry is None else [risk for risk in self._risks.get(entry, ()) if risk.is_loss]

    def also_check(self, risks: Iterable[Risk]) -> None:
        self.risks = _distinct(chain(self.risks, risks))

    def _is_predecessor(self, entry: Recorded) -> bool:
        return not entry.is_rolled_back and entry not in self._later

    def _edits_since(self, entry: Recorded) -> Edits:
        """The edits from a recorded schema to the current one, for the subjects that may still have its values."""
        edits = edits_of(entry.schema, self._current)
        return {subject: its for subject, its in edits.items() if subject not in entry.retired}

    def _open_risks_to(self, entry: Recorded) -> list[Risk]:
        """How the current code may damage the values that a recorded schema has stored, unless that is accepted."""
        edits = {
            subject: [edit for edit in its if self._may_meet_data(subject, edit)]
            for subject, its in self._edits[entry].items()
        }
        if not any(edits.values()):
            return []
        successor = None if entry in self._later else self._history.successor_of(entry, self._current)
        risks = risks_of(edits, entry.schema, self._current if successor is None else successor.schema)
        return [risk for risk in risks if not entry.has_accepted(risk)]

    def _may_meet_data(self, subject: Subject, edit: Edit) -> bool:
        """False if the history shows that no stored value can be affected."""
        match edit:
            case DefaultRemoved():  # a recorded schema that lacks the field shows it as a new required one
                return False
            case DefaultChanged(is_omitted=False):
                # An object is stored with all the fields of its class. Only a call can omit arguments.
                is_parameter = subject.role in (Role.METHOD, Role.WORKFLOW) and edit.parent == subject.path
                return is_parameter or edit.path in self.added_paths
            case StateDefaultChanged(was_stored=True):
                return edit.path in self.added_paths  # only a grain from before the state's addition lacks a value
            case UpgradeRemoved():  # harmless if all values are newer than the function
                return edit.step >= self._history.oldest_version_of(subject)
            case UpgradeAdded():  # harmless if some values are old enough for it to run
                return edit.step < self._history.oldest_version_of(subject)
        return True


def risks_of(edits: Edits, old: Schema, successor: Schema) -> Iterator[Risk]:
    """The risks that the `edits` from the schema `old` to the current code pose to the data of `old`.

    Several deployments may lie in between, of which `successor` was the first. A removed field and a changed key are
    judged by that deployment alone, because each later one is judged from its own predecessor. For example, removing
    `fax` in March and adding `phone` in May is no rename.
    """
    needs_first_deployment = any(isinstance(edit, Removal | KeyChanged) for _, edit in _flat(edits))
    first_deployment = edits_of(old, successor) if needs_first_deployment else {}
    edited_first = {(type(edit), edit.path) for _, edit in _flat(first_deployment)}
    losses = Losses(old, successor, first_deployment)
    for subject, edit in _flat(edits):
        if isinstance(edit, Removal | KeyChanged) and (type(edit), edit.path) not in edited_first:
            continue
        old_version = old.layouts[subject].version if subject in old.layouts else 1
        risk = losses.risk_of(subject, edit) if isinstance(edit, Removal) else risk_of(subject, edit, old_version)
        if risk is not None:
            yield risk


def new_choice_notes(old: Schema, new: Schema, skipped: Collection[Subject] = ()) -> Iterator[str]:
    """One note for each enum member or Literal value that the old code cannot load."""
    paths: dict[str, str] = {}
    by_subject = edits_of(new, old)  # in this direction, the old code reads what the new code has written
    for subject in sorted(by_subject.keys() - skipped, key=lambda subject: (subject.role is not Role.STATE, subject)):
        for edit in by_subject[subject]:
            if isinstance(edit, ChoiceRemoved):
                paths.setdefault(json.dumps(edit.value), edit.path)
    for value, path in paths.items():
        yield f"{path}  old code cannot load the new value {value}, so deploy it to all members before you use it"


def _flat(edits: Edits) -> Iterator[tuple[Subject, Edit]]:
    return ((subject, edit) for subject, its_edits in edits.items() for edit in its_edits)


def _distinct(risks: Iterator[Risk]) -> list[Risk]:
    """Several schemas may have the same risk. The last one has the highest version."""
    return list({(risk.subject, risk.path, risk.consequence): risk for risk in risks}.values())
