"""UpgradeCheck: runs the upgrade functions of a state on a stored value, and compares each result with its input."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from functools import cache, partial
from types import CodeType, FunctionType
from typing import TYPE_CHECKING, TypeAlias

from dbgrains.migration.checks.differences import Changed, Comparison, Difference, Dropped
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Subject
from dbgrains.serialization.plain import unpacked
from dbgrains.state.access.declared import DeclaredState, DeclaredValue
from dbgrains.state.encoding.versioned import Upgrade, split_version
from dbgrains.util.introspection import code_of

if TYPE_CHECKING:
    from dbgrains.migration.checks.program_check import ProgramCheck

Effects: TypeAlias = list[tuple[Upgrade, Difference]]
"""What each upgrade function has done to one value."""


class UpgradeCheck:
    def __init__(self, check: ProgramCheck, subject: Subject, state: DeclaredState) -> None:
        self._check, self._subject, self._state = check, subject, state
        self._history = check.review.record.histories[subject.kind]
        self._comparison = Comparison(check.review.schemas[subject.kind].graph_of(subject), check.review.nodes)
        self._cached_gaps_from = cache(self._gaps_from)

    def risks_of(self, version: int, effects: Effects, unread: Collection[str]) -> Iterator[Risk]:
        """For a value of an old version. `unread` has the paths that the first function's parameter lacks."""
        values = self._check.values_of(self._subject)
        yield from (risk for risk in values.recorded_risks(self._subject.path, Cause.UPGRADE) if risk.affects(version))
        yield from self._cached_gaps_from(version)
        for function, difference in effects:
            if isinstance(difference, Dropped) and difference.path not in unread:
                yield from values.recorded_risks(difference.path, Cause.RENAMED)  # it has moved to another state
            elif isinstance(difference, Changed):
                self._note_indexes_on(difference.path)
                yield from self._of_change(function, difference, is_unread=difference.path in unread)

    def _gaps_from(self, version: int) -> list[Risk]:
        """The steps from before the record that have no function. One may have been deleted too early."""
        recorded = list(self._history.layouts_of(self._subject))
        first_recorded_version = min(layout.version for layout, _ in recorded)
        known_steps = {
            step for layout, oldest_version in recorded for step in layout.upgrades if step >= oldest_version
        }
        risk = partial(Risk, self._subject, self._subject.path, Cause.UPGRADE, advice="restore the function")
        return [
            risk(f"version {step} has no upgrade function, and no record shows that it needs none")
            for step in range(version, first_recorded_version)
            if step not in known_steps and step not in self._state.upgrades
        ]

    def run(self, payload: bytes) -> Effects | None:
        """Upgrade a value. None if no function applies, one fails, or a step has no plain form, as for `bytes`."""
        version, stored = split_version(payload)
        if not any(step >= version for step in self._state.upgrades):
            return None
        effects: Effects = []
        try:
            before = unpacked(stored)
            for function, result in self._state.codec.upgrade_results(payload, self._check.program):
                after = unpacked(result)
                effects += [(function, difference) for difference in self._comparison.differences(before, after)]
                before = after
        except Exception:  # noqa: BLE001 - `ValueCheck` reports a function that fails
            return None
        return effects

    def _of_change(self, function: Upgrade, change: Changed, *, is_unread: bool) -> Iterator[Risk]:
        risk = partial(Risk, self._subject, change.path, Cause.CHANGED)
        if is_unread:
            yield risk("the upgrade function drops it", "add it to the class that the function takes, and pass it on")
        elif change.is_default and _names_in(function).isdisjoint(change.names):
            yield risk("the upgrade function resets it to its default, without mentioning it", "pass it on")

    def _note_indexes_on(self, path: str) -> None:
        if not isinstance(state := self._state, DeclaredValue):
            return
        name, kind = self._subject.path, self._subject.kind
        rebuild = f"run `dbgrains index {kind}` after the deployment"
        remedies = {state.attribute: rebuild} if state.has_index else {}
        for index, fields in state.field_indexes.items():
            if any(f"{name}.{field}.".startswith(f"{path}.") for field in fields):
                remedies[index] = f"unless the index is new, give it a new name in this deployment, or {rebuild}"
        for index, remedy in remedies.items():
            effect = f"its upgrade changes values of the index {index}, so queries miss grains until that is rebuilt"
            self._check.report.notes.add(f"{name}  {effect}: {remedy}")


def _names_in(function: object) -> set[str]:
    """The attributes, keywords and strings in a function's code, and in the global functions that it uses."""
    if isinstance(function, partial):
        return _names_in(function.func) | function.keywords.keys()
    scope, names = getattr(function, "__globals__", {}), set[str]()
    pending: list[object] = [code_of(function)]
    while pending:
        match pending.pop():
            case CodeType() as code:
                pending += (*code.co_names, *code.co_consts)
            case tuple() | frozenset() as constants:
                pending += constants
            case str() as name if name not in names:
                names.add(name)
                if isinstance(helper := scope.get(name), FunctionType):
                    pending.append(code_of(helper))
    return names
