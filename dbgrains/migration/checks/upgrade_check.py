"""UpgradeCheck: runs the upgrade functions of a state on a stored value, and compares each result with its input."""

from collections.abc import Collection, Iterator, Sequence
from functools import cache, partial
from typing import Final

from dbgrains.migration.checks.differences import Changed, Comparison, Dropped
from dbgrains.migration.checks.upgrade_run import UpgradeRun, Use, names_in
from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Subject
from dbgrains.serialization.plain import unpacked
from dbgrains.state.access.declared import DeclaredState, DeclaredValue
from dbgrains.state.encoding.versioned import split_version
lazy from dbgrains.migration.checks.program_check import ProgramCheck

_COPY_ADVICE: Final = "copy it to the function's result"


class UpgradeCheck:
    def __init__(self, check: ProgramCheck, subject: Subject, state: DeclaredState) -> None:
        self._check, self._subject, self._state = check, subject, state
        self._history = check.review.record.histories[subject.kind]
        self._comparison = Comparison(check.review.schemas[subject.kind].graph_of(subject), check.review.nodes)
        self._cached_missing_functions = cache(self._missing_functions)
        self._mentioned = {step: names_in(function) for step, function in state.upgrades.items()}
        """By step, the names in the code of its function."""
        self._used_fields: set[tuple[int, str]] = set()
        """The step and path of each field that a function is known to use. It needs no further experiment."""

    def run(self, payload: bytes) -> list[UpgradeRun]:
        """Apply each function that a value needs. Empty if there is none, or one fails, which `ValueCheck` reports."""
        runs = []
        try:
            argument = unpacked(split_version(payload)[1])
            for step, encoded in self._state.codec.upgrade_results(payload, self._check.program):
                runs.append(UpgradeRun(step, argument, unpacked(encoded), partial(self._call, step)))
                argument = runs[-1].result
        except Exception:  # noqa: BLE001 - a function may raise anything, and a `bytes` value is no plain data
            return []
        return runs

    def risks_of(self, version: int, runs: Sequence[UpgradeRun], undecoded_paths: Collection[str]) -> Iterator[Risk]:
        """What the upgrade of one value of an old `version` loses.

        `undecoded_paths` are stored fields that no function has got, because the class of its parameter lacks them.
        """
        recorded = self._check.value_check_of(self._subject).recorded_risks(self._subject.path, Cause.UPGRADE)
        yield from (risk for risk in recorded if risk.affects(version))
        yield from self._cached_missing_functions(version)
        for run in runs:
            for difference in self._comparison.differences(run.argument, run.result):
                if isinstance(difference, Dropped) and difference.path not in undecoded_paths:
                    yield from self._risks_of_dropped_field(run, difference)
                elif isinstance(difference, Changed):
                    self._note_indexes_on(difference.path)
                    is_undecoded = difference.path in undecoded_paths
                    yield from self._risks_of_changed_field(run, difference, is_undecoded=is_undecoded)

    def _call(self, step: int, argument: object) -> object:
        """Call the function that takes version `step`. Its argument and result are plain data."""
        codec = self._state.codec
        _, encoded = next(codec.upgrade_results(codec.pack_plain(argument, step), self._check.program))
        return unpacked(encoded)

    def _missing_functions(self, version: int) -> list[Risk]:
        """A risk for each upgrade function that a value of this `version` may need, and that the code lacks.

        For example, a value has version 1, and the first recorded code has `version=3` and a function only for step 2.
        Step 1 may have needed none, or its function may have been deleted too early. Nothing shows which.
        """
        first_recorded_version = min(layout.version for layout, _ in self._history.layouts_of(self._subject))
        known_steps = self._history.upgrade_steps_of(self._subject) | self._state.upgrades.keys()
        risk = partial(Risk, self._subject, self._subject.path, Cause.UPGRADE, advice="restore the function")
        return [
            risk(f"version {step} has no upgrade function, and no record shows that it needs none")
            for step in range(version, first_recorded_version)
            if step not in known_steps
        ]

    def _risks_of_dropped_field(self, run: UpgradeRun, dropped: Dropped) -> Iterator[Risk]:
        """The argument has the field, and the result does not. That is harmless if the function has converted it."""
        moves_to_other_states = self._check.value_check_of(self._subject).recorded_risks(dropped.path, Cause.RENAMED)
        yield from moves_to_other_states
        is_mentioned = dropped.key in self._mentioned[run.step]
        if dropped.filled_siblings and not is_mentioned and self._use_of(run, dropped.path) is not Use.USED:
            consequence = "the upgrade function drops it, and adds other fields. Does its data belong in one of them?"
            yield Risk(self._subject, dropped.path, Cause.REMOVED, consequence, _COPY_ADVICE)

    def _risks_of_changed_field(self, run: UpgradeRun, change: Changed, *, is_undecoded: bool) -> Iterator[Risk]:
        """A change is what an upgrade function is for. But a field that it has forgotten gets its default."""
        risk = partial(Risk, self._subject, change.path, advice=_COPY_ADVICE)
        if is_undecoded:
            advice = "add it to the class that the function takes, and pass it on"
            yield risk(Cause.CHANGED, "the upgrade function drops it", advice=advice)
        elif change.is_default and (use := self._use_of(run, change.path)) is not Use.USED:
            if self._mentioned[run.step].isdisjoint(change.names):
                yield risk(Cause.CHANGED, "the upgrade function resets it to its default, without mentioning it")
            elif use is Use.IGNORED:
                yield risk(Cause.REMOVED, "the upgrade function resets it to its default. Does its data still matter?")

    def _use_of(self, run: UpgradeRun, path: str) -> Use:
        if (run.step, path) in self._used_fields:
            return Use.USED
        use = run.use_of(path.removeprefix(self._subject.path))
        if use is Use.USED:
            self._used_fields.add((run.step, path))
        return use

    def _note_indexes_on(self, changed_path: str) -> None:
        """An index keeps the values from before the upgrade, so it must be rebuilt if it covers a changed one."""
        if not isinstance(state := self._state, DeclaredValue):
            return
        state_path = self._subject.path
        rebuild = f"run `dbgrains index {self._subject.kind}` after the deployment"
        remedies = {state.attribute: rebuild} if state.has_index else {}  # `index=True` covers the whole value
        for index_name, fields in state.field_indexes.items():
            if any(_is_within(f"{state_path}.{field}", changed_path) for field in fields):
                remedies[index_name] = f"unless the index is new, give it a new name in this deployment, or {rebuild}"
        for index_name, remedy in remedies.items():
            effect = (
                f"its upgrade changes values of the index {index_name}, so queries miss grains until that is rebuilt"
            )
            self._check.report.notes.add(f"{state_path}  {effect}: {remedy}")


def _is_within(path: str, parent: str) -> bool:
    return path == parent or path.startswith(f"{parent}.")
