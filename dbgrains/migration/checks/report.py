"""Report: counts the findings of a scan. Its size depends on the code, not on the number of grains."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from typing import Final

import msgspec

from dbgrains.migration.schemas.edits import remedy_for
from dbgrains.migration.schemas.schema import Subject
from dbgrains.migration.schemas.type_changes import Cause, Change

EXAMPLES_MAX: Final = 100


class Finding(msgspec.Struct):
    """One way in which the code damages one position of stored data. Its fields are the output of `--json`."""

    name: str
    cause: Cause
    consequence: str
    remedy: str
    count: int = 0
    total: int = 0
    unit: str = ""
    examples: list[str] = []
    """The first grains, jobs, runs or topics that are affected."""


class Report:
    def __init__(self) -> None:
        self.totals = Counter[Subject]()
        """The number of values, entries, items, calls or messages that were checked."""
        self.outdated = Counter[Subject]()
        """The number of those that are not stored as the current code would store them."""
        self.removed = Counter[str]()
        """By name, the number of stored fields and states that the code lacks."""
        self._findings: dict[tuple[Subject, str, Cause], Finding] = {}

    def add(self, subject: Subject, changes: Iterable[Change], example: str) -> None:
        """Count the damage that one value would get."""
        for change in {change[:2]: change for change in changes}.values():
            finding = self.add_finding(subject, change)
            finding.count += 1
            if len(finding.examples) < EXAMPLES_MAX and example not in finding.examples:
                finding.examples.append(example)

    def add_finding(self, subject: Subject, change: Change) -> Finding:
        """Report a change once, without counting a value."""
        if (key := (subject, change.path, change.cause)) not in self._findings:
            name, remedy = f"{subject}{change.path}", remedy_for(subject, change)
            self._findings[key] = Finding(name, change.cause, change.consequence, remedy)
        return self._findings[key]

    @property
    def damaged(self) -> set[Subject]:
        return {subject for subject, _, _ in self._findings}

    @property
    def findings(self) -> list[Finding]:
        units = {"state": "value", "method": "job", "workflow": "run", "message": "message"}
        return [
            msgspec.structs.replace(finding, total=self.totals[subject], unit=units[subject.role])
            for (subject, _, _), finding in sorted(self._findings.items(), key=lambda item: item[0])
        ]
