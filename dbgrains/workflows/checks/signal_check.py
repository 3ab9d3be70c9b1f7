"""Predicts which of a run's stored signals a program could not decode."""

from collections.abc import Sequence

from dbgrains.errors import ConfigError
from dbgrains.state.encoding.renamed_fields import renamed_fields
from dbgrains.workflows.checks.declared_waits import UNKNOWN, declared_waits
from dbgrains.workflows.records import Entry, Signal
from dbgrains.workflows.replay.findings import RENAMED_FIELD
from dbgrains.workflows.signal_type import SignalType
lazy from dbgrains.core.cluster.cluster import CoreCluster
lazy from dbgrains.workflows.replay.execution import Execution
lazy from dbgrains.workflows.runs.host import WorkflowHost


class SignalCheck:
    """Checks the signals that a replayed run has not consumed."""

    def __init__(self, host: WorkflowHost, program: CoreCluster) -> None:
        self._host, self._program = host, program
        self.problems: set[str] = set()
        self.warnings: set[str] = set()

    def check(self, execution: Execution, journal: Sequence[Entry]) -> None:
        """A signal that the deployed code has rejected too is not the edit's fault, and only gets a warning."""
        known = {number for entry in journal if entry.decision for number in entry.decision.rejected}
        for number, entry in enumerate(journal):
            if isinstance(entry.input, Signal) and (problem := execution.signals.problem_of(number)):
                (self.warnings if number in known or entry.input.is_overtaken else self.problems).add(problem)
        for _, signal in execution.signals.take_queued():
            if not (signal.is_overtaken or signal.name.startswith("dbgrains.")):  # the library reads its own signals
                self._check_unread(signal)

    def _check_unread(self, signal: Signal) -> None:
        """Report a signal that no `workflow.wait` in the source could decode, or warn if that is uncertain."""
        owner: type = self._host.kind._base
        declared = declared_waits(self._host.function, owner)
        possible = [wait for wait in declared if wait.names.fullmatch(signal.name)]  # includes computed names
        named = [wait for wait in possible if wait.has_known_name]
        typed = [wait for wait in named or possible if wait.value_type is not UNKNOWN]
        problems = [self._problem_of(signal, wait.value_type) for wait in typed]
        if any(not problem for problem in problems):
            return  # one wait decodes it, and may be the one that gets it
        is_certain = bool(named) and all(wait.value_type is not UNKNOWN for wait in named)
        if is_certain:
            self.problems.add(problems[0])
        else:
            self.warnings.add(f"the unread signal {signal.name!r} was not checked: the type of its wait was not found")

    def _problem_of(self, signal: Signal, value_type: object) -> str:
        try:
            expected = SignalType(signal.name, value_type)
        except (ConfigError, TypeError) as error:
            return str(error)
        try:
            value = expected.decode(signal.payload, self._program)
        except Exception:  # noqa: BLE001  a validator may raise anything
            return expected.problem
        if renamed_fields(signal.payload, (value,)):
            self.warnings.add(f"{signal.name}: {RENAMED_FIELD.message}")
        return ""
