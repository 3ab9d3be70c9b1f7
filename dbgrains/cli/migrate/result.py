"""Result: what `dbgrains migrate` has found, and how it prints that."""

from typing import Final

import msgspec

from dbgrains.cli.commands.workflows_check import RunReport, print_report
from dbgrains.cli.output import counted, say
from dbgrains.migration.checks.report import Finding, FindingWithCommands

EXAMPLES_SHOWN: Final = 5


class Result(msgspec.Struct, kw_only=True):
    """What a check or migration has found. All fields but `erased` are the public keys of `--json`."""

    grains: int = 0
    writes: int = 0
    findings: list[Finding] = []
    outdated: dict[str, int] = {}
    """By state, the number of values that a migration would rewrite."""
    removed: dict[str, int] = {}
    """By field or state, the number of stored values that the code lacks."""
    unchecked: list[str] = []
    workflows: RunReport = msgspec.field(default_factory=RunReport)
    obsolete_upgrades: dict[str, int] = {}
    """The states whose upgrade functions can go, with the version that each must keep."""
    questions: list[Finding] = []
    notes: list[str] = []
    unrecorded: list[str] = []
    """The subjects that differ from the schema file."""
    erased: dict[str, int] = {}
    """By field or state, the number of values from which `--erase-removed` has erased it."""

    @property
    def has_problem(self) -> bool:
        return bool(self.findings) or self.workflows.has_problem

    def as_json(self) -> dict[str, object]:
        return {key: value for key, value in msgspec.to_builtins(self).items() if key != "erased"}


def print_details(result: Result) -> None:
    for finding in result.findings:
        _print_finding(finding, "To fix")
    for question in result.questions:
        _print_finding(question, "If it does")
    if result.workflows.checked or result.workflows.unreadable or result.workflows.entries:
        print_report(result.workflows)
    questioned = {question.name for question in result.questions}
    for name, count in result.removed.items():
        if name not in questioned:  # erasing it might destroy the only copy
            say(f"{name}  removed from the code, and still in {counted(count, 'value')}; --erase-removed erases it")
    for note in result.notes:
        say(note)
    for text in result.unchecked:
        say(f"Not checked: {text}.")
    for name, version in result.obsolete_upgrades.items():
        say(f"{name}  its upgrade functions can go: replace upgrade= with version={version}")


def print_check(result: Result) -> None:
    print_details(result)
    for name, count in result.outdated.items():
        say(f"{name}  {counted(count, 'value')} not stored in the current form yet")
    say(f"Checked {counted(result.grains, 'grain')}. {_conclusion(result)}")


def print_migration(result: Result) -> None:
    print_details(result)
    for name, count in result.erased.items():
        say(f"{name}  erased from {counted(count, 'value')}")
    say(f"Checked {counted(result.grains, 'grain')}, and made {counted(result.writes, 'write')}. {_conclusion(result)}")


def _print_finding(finding: Finding, remedy_label: str) -> None:
    affected = f"{finding.count:,} of {counted(finding.total, finding.unit)}: " if finding.count else ""
    say(f"{finding.name}  {affected}{finding.consequence}")
    if finding.examples:
        more = ", ..." if len(finding.examples) > EXAMPLES_SHOWN else ""
        say(f"  In: {', '.join(finding.examples[:EXAMPLES_SHOWN])}{more}")
    remedy = f"  {remedy_label}: {finding.remedy}"
    for line in remedy.split("\n") if isinstance(finding, FindingWithCommands) else [remedy]:
        say(line)


def _conclusion(result: Result) -> str:
    if result.has_problem:
        return "Some data would be lost, changed or unreadable."
    if result.questions:
        return f"Removed data may still be needed: see the {counted(len(result.questions), 'question')} above."
    if result.erased:
        return "No other data would be lost, changed or unreadable."
    if result.removed:
        return "No data would be lost, changed or unreadable, but the code no longer reads what was removed."
    return "No data would be lost, changed or unreadable."
