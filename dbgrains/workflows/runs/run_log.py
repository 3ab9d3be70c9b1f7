"""The log records that tell operators about a run's problems."""

from dbgrains.errors.bugs import is_bug
from dbgrains.logs.logger import get_logger
lazy from dbgrains.logs.log_summary import LogSummary
lazy from dbgrains.workflows.names import RunName
lazy from dbgrains.workflows.records import Record
lazy from dbgrains.workflows.replay.execution import Execution

log = get_logger(__name__)


def log_new_state(summary: LogSummary, run: RunName, record: Record, error: BaseException | None) -> None:
    """Log a run that has just become blocked, failed or paused. `error` is what its method raised, if anything."""
    is_deliberate = record.cause == "declined"
    if record.state in ("blocked", "failed") and error is not None and (is_bug(error) or is_deliberate):
        # The summary passes a new bug to error trackers, and logs a repeated or deliberate failure as a warning.
        event = "workflow blocked" if record.state == "blocked" else "workflow failed"
        marker = {"declined": True} if is_deliberate else {}
        summary.failure(event, {"run": run.id}, error, kind=run.kind, **marker)
    elif record.state == "blocked":  # one faulty deployment can block every run of a workflow
        summary.error("workflow blocked", {"run": run.id, "problem": record.problem}, kind=run.kind)
    elif record.state == "paused":
        log.error(
            "workflow paused, because it keeps losing its member",
            run=run.id,
            losses=record.losses,
            help="members crashed repeatedly while executing this run; check whether a step kills its process",
        )
    elif record.ending is not None and record.ending.state == "failed":
        log.error("workflow failed", run=run.id, error=record.ending.error)


def log_mistakes(summary: LogSummary, run: RunName, record: Record, execution: Execution) -> None:
    """Warn about probable mistakes that do not block the run, such as starting steps in a loop over a set."""
    for finding in execution.findings.take_new():
        about = {"run": run.id} | ({"step": finding.step} if finding.step else {})
        summary.warning(finding.message, about, kind=run.kind)
    if record.ending is not None and (signals := execution.signals.take_unconsumed()):
        names = list(dict.fromkeys(signal.name for signal in signals))
        summary.warning("workflow ended with unconsumed signals", {"run": run.id, "signals": names[:10]}, kind=run.kind)
