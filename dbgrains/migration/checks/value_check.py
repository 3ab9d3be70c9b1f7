"""ValueCheck: decides which risks one stored value confirms.

The value is loaded and encoded again. Usually that gives the same bytes. Otherwise the differences show what loading
has done, and the risks of the recorded edits tell the harmless ones, such as a removed field, from the others.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from functools import cache
from typing import NamedTuple

from dbgrains.migration.checks.differences import Changed, Comparison, Difference, Dropped, Filled
from dbgrains.migration.load_errors import reason_of
from dbgrains.migration.schemas.losses import question, renamed
from dbgrains.migration.schemas.program_review import ProgramReview
from dbgrains.migration.schemas.risks import Cause, Risk, conversion_advice
from dbgrains.migration.schemas.schema import Role, Subject
from dbgrains.model.types import TypeGraph


class Trial(NamedTuple):
    """A stored value, and how to try the current code on it."""

    stored: bytes
    reload: Callable[[], bytes]
    """Loads the value and encodes it again."""
    graph: TypeGraph
    """The type as which it loads."""
    parse: Callable[[bytes], object]
    """Turns either encoding into plain data."""
    version: int = 1


class Verdict(NamedTuple):
    risks: Sequence[Risk] = ()
    """The risks that the value confirms."""
    is_outdated: bool = False
    """True if the value lacks fields, or is not stored in its current form for another reason."""
    removed: Collection[str] = ()
    """The paths of its stored fields that the code lacks."""


class ValueCheck:
    """For the values of one subject."""

    def __init__(self, subject: Subject, program: ProgramReview) -> None:
        self._subject, self._review = subject, program.by_kind[subject.kind]
        self._abandoned, self._nodes = program.record.abandoned, program.nodes
        self._risks = [risk for risk in self._review.risks if risk.subject == subject]
        self._cached_risks_of = cache(self._risks_of)

    def recorded_risks(self, path: str, *causes: Cause) -> list[Risk]:
        return [risk for risk in self._risks if risk.path == path and risk.cause in causes]

    def judge(self, trial: Trial) -> Verdict:
        try:
            found = _differences_in(trial, Comparison(trial.graph, self._nodes))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            keys = {
                key for described in trial.graph.classes.values() for field in described.fields for key in field.keys
            }
            return Verdict([unreadable(self._subject, reason_of(error, trial.stored, trial.parse, keys))])
        risks = [risk for risk in self._risks if risk.cause is Cause.REINTERPRETED and risk.affects(trial.version)]
        risks += [risk for difference in found for risk in self._cached_risks_of(difference)]
        removed = {difference.path for difference in found if isinstance(difference, Dropped)}
        return Verdict(risks, is_outdated=any(not isinstance(one, Dropped) for one in found), removed=removed)

    def is_unrecorded(self, path: str) -> bool:
        """True for a stored field or state that the code has lost before the record began, for an unknown reason."""
        return path not in self._review.removed_paths and path not in self._abandoned

    def _risks_of(self, difference: Difference) -> list[Risk]:
        subject, path = self._subject, difference.path
        match difference:
            case Changed():
                advice = f"restore its type or validator, or {conversion_advice(subject)}"
                return [Risk(subject, path, Cause.CHANGED, "it loads as another value than is stored", advice)]
            case Filled(is_generated=True):
                is_state = subject.role is Role.STATE
                advice = "deploy, and run `dbgrains migrate`" if is_state else conversion_advice(subject)
                return [
                    Risk(
                        subject, path, Cause.GENERATED, "it is not stored, and gets another value at each load", advice
                    )
                ]
            case Filled():
                return self.recorded_risks(path, Cause.DEFAULT)
            case Dropped() if self.is_unrecorded(path):
                return self._of_unrecorded(difference)
            case Dropped():
                return self.recorded_risks(path, Cause.RENAMED, Cause.REMOVED)
        return []

    def _of_unrecorded(self, dropped: Dropped) -> list[Risk]:
        """Judge a removal by the data alone. A field that was added after the record began is unrelated to it."""
        added_later = self._review.added_paths
        if successor := next((one for one in dropped.similar if one.path not in added_later), None):
            return [renamed(self._subject, dropped.path, dropped.key, successor.key)]
        added = [one.path for one in dropped.beside if one.path not in added_later]
        return [question(self._subject, dropped.path, added)] if added else []


def unreadable(subject: Subject, reason: str) -> Risk:
    advice = (
        f"repair these values with `dbgrains state put`, or let the type accept them, or {conversion_advice(subject)}"
    )
    return Risk(subject, subject.path, Cause.UNREADABLE, f"it does not load: {reason}", advice)


def _differences_in(trial: Trial, comparison: Comparison) -> set[Difference]:
    """Raises what loading does."""
    loaded = trial.reload()
    if loaded == trial.stored:
        return set()
    with suppress(TypeError):  # a dict whose keys are objects has no plain form
        found = comparison.differences(trial.parse(trial.stored), trial.parse(loaded))
        if any(isinstance(one, Changed) for one in found):  # some fields differ each time, such as an encrypted one
            found -= comparison.differences(trial.parse(loaded), trial.parse(trial.reload()))
        return found
    return set()
