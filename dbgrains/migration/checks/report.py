"""Report: counts the findings and questions of a scan. Its size depends on the code, not on the number of grains."""

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from dbgrains.migration.schemas.risks import Cause, Risk
from dbgrains.migration.schemas.schema import Role, Subject

EXAMPLES_MAX: Final = 100

_UNITS: Final = {Role.STATE: "value", Role.METHOD: "job", Role.WORKFLOW: "run", Role.MESSAGE: "message"}


class Finding(msgspec.Struct):
    """A finding or a question, as `--json` prints it. `count` of the subject's `total` values confirm it."""

    name: str
    cause: str
    consequence: str
    remedy: str
    count: int = 0
    total: int = 0
    unit: str = ""
    examples: list[str] = []
    """The first grains, jobs, runs or topics that are affected."""


class FindingWithCommands(Finding):
    """A finding whose remedy has several lines. In any other, a line break comes from user input, and is escaped."""


type _Confirmed = dict[tuple[Subject, str, Cause], Finding]
"""By subject, path and cause."""


class Report:
    def __init__(self) -> None:
        self.totals = Counter[Subject]()
        """The number of values, entries, items, calls or messages that were checked."""
        self.outdated = Counter[Subject]()
        """The number of those that are not stored as the current code would store them."""
        self.removed = Counter[str]()
        """By path, the number of values with a field or state that the code lacks."""
        self.erased = Counter[str]()
        """By path, the number of values from which a migration erases a field or state."""
        self.notes: set[str] = set()
        """Advice that does not affect the exit code."""
        self._findings: _Confirmed = {}
        self._questions: _Confirmed = {}

    def confirm(self, risks: Iterable[Risk], example: str) -> None:
        """Count one value for each of its `risks`."""
        for risk in {(risk.path, risk.cause): risk for risk in risks}.values():
            finding = self.add(risk)
            finding.count += 1
            if len(finding.examples) < EXAMPLES_MAX and example not in finding.examples:
                finding.examples.append(example)

    def add(self, risk: Risk) -> Finding:
        """Report a risk without counting a value. Risks with the same path and cause are one finding."""
        confirmed = self._questions if risk.is_question else self._findings
        if (key := (risk.subject, risk.path, risk.cause)) not in confirmed:
            unit = _UNITS[risk.subject.role]
            confirmed[key] = Finding(risk.path, risk.cause.value, risk.consequence, risk.remedy, unit=unit)
        return confirmed[key]

    @property
    def findings(self) -> list[Finding]:
        return self._with_totals(self._findings)

    @property
    def questions(self) -> list[Finding]:
        """A path that has a finding needs no question."""
        with_finding = {path for _, path, _ in self._findings}
        return [question for question in self._with_totals(self._questions) if question.name not in with_finding]

    @property
    def outdated_by_state(self) -> dict[str, int]:
        """The number of values that a migration would rewrite, for each state that has any."""
        return {subject.path: count for subject, count in self.outdated.items() if count and subject.role is Role.STATE}

    @property
    def paths(self) -> set[str]:
        """The paths with a finding or a question."""
        return {path for _, path, _ in self._findings | self._questions}

    @property
    def damaged(self) -> set[Subject]:
        """The subjects with a finding."""
        return {subject for subject, _, _ in self._findings}

    @property
    def questioned(self) -> set[Subject]:
        return {subject for subject, _, _ in self._questions}

    def _with_totals(self, confirmed: _Confirmed) -> list[Finding]:
        return [
            msgspec.structs.replace(confirmed[subject, path, cause], total=self.totals[subject])
            for subject, path, cause in sorted(confirmed)
        ]
