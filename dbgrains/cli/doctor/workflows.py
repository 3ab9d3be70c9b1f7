"""Check for workflow runs that need an operator."""

import shlex
from typing import Final

from dbgrains.cli.doctor.finding import Finding
from dbgrains.cli.output import counted
from dbgrains.errors import DbgrainsError
from dbgrains.workflows.operations.client import PROBLEM_STATES, RunInspector

_ADVICE: Final = {
    "blocked": "deploy a fix, or use --retry or --terminate",
    "paused": "check whether a step crashes its member",
    "failed": "fix the cause and add --retry, or handle each failure and add --delete",
    "failing": "fix the cause of the step's error, or the signal's type, then use --retry",
    "unhosted": "restore the workflow under this name until its runs have ended",
}


async def examine_workflows(runs: RunInspector) -> list[Finding]:
    try:
        counts = await runs.counts(PROBLEM_STATES)
    except DbgrainsError as error:
        return [Finding("workflows", "warning", f"not checked: {error}", "fix the members and databases first")]
    findings = []
    for name, by_state in counts.items():
        for state, count in by_state.items():
            if count and state in _ADVICE:
                option = "" if state == "unhosted" else f" --state {state}"
                advice = f"see `dbgrains workflows {shlex.quote(name)}{option}`; {_ADVICE[state]}"
                findings.append(Finding("workflows", "warning", f"{counted(count, f'{state} run')} of {name}", advice))
    if counts and not findings:
        findings.append(Finding("workflows", "ok", "no run needs repair"))
    return findings
