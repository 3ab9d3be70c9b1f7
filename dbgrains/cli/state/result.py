"""Result: what `dbgrains state put` has done, and how it prints that."""

from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from dbgrains.cli.output import counted, say

REASONS_MAX: Final = 1000
"""Skipped grains that are named."""

FIELDS_MAX: Final = 200
"""Fields that one list names."""


@dataclass
class Result:
    """Each counter has the number of grains, by field or state."""

    changed: int = 0
    unchanged: int = 0
    skipped: int = 0
    reasons: dict[str, str] = field(default_factory=dict)
    """The reason for each of the first skipped grains."""
    fields: Counter[str] = field(default_factory=Counter)
    """The fields that were changed."""
    changed_elsewhere: Counter[str] = field(default_factory=Counter)
    """The states that were not edited, and have changed since they were read."""
    force_would_overwrite: Counter[str] = field(default_factory=Counter)
    """The stored fields that were kept, and differ from the file."""
    has_late_conflicts: bool = False
    """True if a grain has changed during the put. Then it is unknown what `--force` would overwrite."""

    def add_changed(self, fields: Iterable[str]) -> None:
        self.changed += 1
        self.fields.update(fields)

    def add_skipped(self, grain: str, reason: str) -> None:
        self.skipped += 1
        if len(self.reasons) < REASONS_MAX:
            self.reasons[grain] = reason

    @property
    def line_count(self) -> int:
        return self.changed + self.unchanged + self.skipped

    def as_json(self) -> dict[str, object]:
        """The output of `--json`. It omits the empty counters."""
        counters = {"fields": self.fields, "changed_elsewhere": self.changed_elsewhere}
        if not self.has_late_conflicts:
            counters["force_would_overwrite"] = self.force_would_overwrite
        totals = {
            "changed": self.changed,
            "unchanged": self.unchanged,
            "skipped": self.skipped,
            "reasons": self.reasons,
        }
        return {**totals, **{key: dict(counter) for key, counter in counters.items() if counter}}


def print_result(result: Result, *, is_dry_run: bool) -> None:
    """Only the totals go to standard output."""
    _print_counts("Fields to change:" if is_dry_run else "Changed fields:", result.fields)
    _print_counts("Not edited, but changed since the file was read, and so not written:", result.changed_elsewhere)
    for grain, reason in result.reasons.items():
        say(f"Skipped {grain}: {reason}", stderr=True)
    if more := result.skipped - len(result.reasons):
        say(f"{more:,} more were skipped.", stderr=True)
    if result.skipped:
        say("Get these grains again, and repeat your edit.", stderr=True)
    if not result.has_late_conflicts:
        _print_counts(
            "--force writes whole lines. It would overwrite what is now stored in:", result.force_would_overwrite
        )
    skipped = f", {result.skipped:,} skipped" if result.skipped else ""
    say(f"{result.changed:,} {'to change' if is_dry_run else 'changed'}, {result.unchanged:,} unchanged{skipped}")


def _print_counts(title: str, counts: Counter[str]) -> None:
    if counts:
        say(title, stderr=True)
    for name, count in sorted(counts.most_common(FIELDS_MAX)):
        say(f"  {name} in {counted(count, 'grain')}", stderr=True)
    if len(counts) > FIELDS_MAX:
        say(f"  and {counted(len(counts) - FIELDS_MAX, 'other field')}", stderr=True)
