"""ValueCheck: decides which risks one stored value confirms.

The value is loaded and encoded again. Usually that gives the same bytes. Otherwise the differences show what loading
has done, and the risks of the recorded edits tell the harmless ones, such as a removed field, from the others.
"""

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


class RoundTrip(NamedTuple):
    """A stored value, and how to try the current code on it."""

    stored: bytes
    reload: Callable[[], bytes]
    """Loads the value and encodes it again."""
    graph: TypeGraph
    """The type as which it loads."""
    parse: Callable[[bytes], object]
    """Turns either encoding into plain data."""
    version: int = 1


class CheckedValue(NamedTuple):
    """What the check has found out about one stored value."""

    risks: Sequence[Risk] = ()
    """The risks that the value confirms."""
    is_outdated: bool = False
    """True if the value lacks fields, or is not stored in its current form for another reason."""
    removed: Collection[str] = ()
    """The paths of its stored fields that the code lacks."""

    @property
    def questions(self) -> list[Risk]:
        return [risk for risk in self.risks if risk.is_question]

    @property
    def has_finding(self) -> bool:
        return not all(risk.is_question for risk in self.risks)

    @property
    def is_safe_to_write(self) -> bool:
        """A question does not prevent a write. Nor does a generated default, such as an id: storing it is the fix."""
        return all(risk.is_question or risk.cause is Cause.GENERATED for risk in self.risks)

    def with_risks(self, more: Sequence[Risk]) -> CheckedValue:
        return self._replace(risks=[*self.risks, *more]) if more else self


class ValueCheck:
    """For the values of one subject."""

    def __init__(self, subject: Subject, program: ProgramReview) -> None:
        self._subject, self._review = subject, program.by_kind[subject.kind]
        self._abandoned, self._nodes = program.record.abandoned, program.nodes
        self._risks = [risk for risk in self._review.risks if risk.subject == subject]
        self._cached_risks_of = cache(self._risks_of)

    def recorded_risks(self, path: str, *causes: Cause) -> list[Risk]:
        """The risks with one of these causes that recorded edits pose to `path`."""
        return [risk for risk in self._risks if risk.path == path and risk.cause in causes]

    def check(self, round_trip: RoundTrip) -> CheckedValue:
        """Load a stored value with the current code, encode it again, and explain each difference."""
        try:
            differences = _differences_in(round_trip, Comparison(round_trip.graph, self._nodes))
        except Exception as error:  # noqa: BLE001 - a validator may raise anything
            return CheckedValue([self.risk_of_load_error(error, round_trip)])
        invisible_risks = self._risks_without_difference(round_trip.version)
        visible_risks = [risk for difference in differences for risk in self._cached_risks_of(difference)]
        return CheckedValue(
            [*invisible_risks, *visible_risks],
            # A rewrite keeps the fields that the code lacks, so these alone are no reason for one.
            is_outdated=any(not isinstance(difference, Dropped) for difference in differences),
            removed={difference.path for difference in differences if isinstance(difference, Dropped)},
        )

    def is_unrecorded(self, path: str) -> bool:
        """True if no recorded deployment has removed this stored field or state, and no operator has given it up."""
        return path not in self._review.removed_paths and path not in self._abandoned

    def _risks_without_difference(self, version: int) -> list[Risk]:
        """Some edits keep a value's bytes but change their meaning, as when two members of an enum swap numbers."""
        return [risk for risk in self._risks if risk.cause is Cause.REINTERPRETED and risk.affects(version)]

    def risk_of_load_error(self, error: Exception, round_trip: RoundTrip) -> Risk:
        """The error's message may name fields, but must not reveal stored data."""
        classes = round_trip.graph.classes.values()
        field_keys = {key for described in classes for field in described.fields for key in field.keys}
        return unreadable(self._subject, reason_of(error, round_trip.stored, round_trip.parse, field_keys))

    def _risks_of(self, difference: Difference) -> list[Risk]:
        """The harm in one difference between a stored value and the loaded one. Empty if it is harmless."""
        subject, path = self._subject, difference.path
        match difference:
            case Changed():
                advice = f"restore its type or validator, or {conversion_advice(subject)}"
                return [Risk(subject, path, Cause.CHANGED, "it loads as another value than is stored", advice)]
            case Filled(is_generated=True):
                consequence = "it is not stored, and gets another value at each load"
                is_state = subject.role is Role.STATE
                advice = "deploy, and run `dbgrains migrate`" if is_state else conversion_advice(subject)
                return [Risk(subject, path, Cause.GENERATED, consequence, advice)]
            case Filled():  # a new field has got its default, which is harmless unless that default has changed
                return self.recorded_risks(path, Cause.DEFAULT)
            case Dropped() if self.is_unrecorded(path):
                return self._risks_from_data(difference)
            case Dropped():
                return self.recorded_risks(path, Cause.RENAMED, Cause.REMOVED)
        return []

    def _risks_from_data(self, dropped: Dropped) -> list[Risk]:
        """For a field that was removed before any schema was recorded, so that only the data can show a rename.

        It seems renamed if the value lacks a field of the same type. A field that was added later does not count.
        """
        added_later = self._review.added_paths
        if candidates := [filled.key for filled in dropped.filled_with_same_type if filled.path not in added_later]:
            return [renamed(self._subject, dropped.path, dropped.key, candidates)]
        added_paths = [filled.path for filled in dropped.filled_siblings if filled.path not in added_later]
        return [question(self._subject, dropped.path, added_paths)] if added_paths else []


def unreadable(subject: Subject, reason: str) -> Risk:
    advice = (
        f"repair these values with `dbgrains state put`, or let the type accept them, or {conversion_advice(subject)}"
    )
    return Risk(subject, subject.path, Cause.UNREADABLE, f"it does not load: {reason}", advice)


def _differences_in(round_trip: RoundTrip, comparison: Comparison) -> set[Difference]:
    """How a stored value differs from its loaded and encoded form. Raises if it does not load."""
    loaded = round_trip.reload()
    if loaded == round_trip.stored:
        return set()
    with suppress(TypeError):  # a dict whose keys are objects has no plain form
        found = comparison.differences(round_trip.parse(round_trip.stored), round_trip.parse(loaded))
        if any(
            isinstance(finding, Changed) for finding in found
        ):  # some fields differ each time, such as an encrypted one
            found -= comparison.differences(round_trip.parse(loaded), round_trip.parse(round_trip.reload()))
        return found
    return set()
