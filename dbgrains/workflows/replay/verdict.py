"""Decides whether an exception that escapes from a workflow fails its run, or blocks it.

A decision fails the run. A bug blocks it, so that fixed code can resume it. But if a handler has already compensated
for the bug, the fixed code would continue a refunded order. So that run fails too.
"""

from asyncio import CancelledError

from dbgrains.errors import GrainError
from dbgrains.errors.bugs import is_deliberate
from dbgrains.errors.failure_text import headline_of, leaves_of, summary_of, text_of
from dbgrains.serialization.exceptions.recorder import encode_failure
from dbgrains.util.visible_text import escape_surrogates
from dbgrains.workflows.records import AttemptId, Ending


class Verdicts:
    """Exceptions are stored by their `id`, because they may be unhashable."""

    def __init__(self) -> None:
        self._step_failures: dict[int, tuple[BaseException, AttemptId]] = {}
        self._compensated_bugs: dict[int, BaseException] = {}
        self._has_failed_cleanup = False

    def note_step_failure(self, error: Exception, attempt: AttemptId, *, is_cleanup: bool) -> None:
        self._has_failed_cleanup |= is_cleanup
        self._step_failures |= {id(leaf): (leaf, attempt) for leaf in leaves_of(error)}

    def note_compensation(self, handled: BaseException | None) -> bool:
        """Record that a step starts while `handled` is being handled. Returns whether that is a bug."""
        if handled is None or isinstance(handled, CancelledError | GeneratorExit):
            return False
        bugs = {id(leaf): leaf for leaf in leaves_of(handled) if not self._is_decision(leaf)}
        self._compensated_bugs |= bugs
        return bool(bugs)

    def ending_for(self, error: BaseException) -> Ending | None:
        """None if `error` blocks the run."""
        errors = leaves_of(error)
        if not (all(map(self._is_decision, errors)) or self._is_compensated(error)):
            return None
        first = errors[0]
        summary, text = escape_surrogates(summary_of(first)), escape_surrogates(text_of(first))
        wrapped = GrainError(summary, type_name=type(first).__name__, text=text)
        return Ending("failed", encode_failure(first if isinstance(first, GrainError) else wrapped), headline_of(first))

    def is_decline(self, error: BaseException) -> bool:
        """True if the run failed on purpose, and its cleanup succeeded."""
        return all(map(is_deliberate, leaves_of(error))) and not (
            self._has_failed_cleanup or self._is_compensated(error)
        )

    def attempts_behind(self, error: BaseException) -> set[AttemptId]:
        """The attempts whose failures have led to `error`."""
        return {self._step_failures[error_id][1] for error_id in _ids_in_chain(error) & self._step_failures.keys()}

    def _is_decision(self, error: BaseException) -> bool:
        return isinstance(error, GrainError | TimeoutError) or id(error) in self._step_failures

    def _is_compensated(self, error: BaseException) -> bool:
        """A handler may have raised another exception in place of the bug, so contexts count too."""
        return not _ids_in_chain(error).isdisjoint(self._compensated_bugs)


def _ids_in_chain(error: BaseException) -> set[int]:
    """The `id` of each leaf of `error`, and of the exceptions that were being handled when they were raised."""
    pending, seen = [error], set[int]()
    while pending:
        for leaf in leaves_of(pending.pop()):
            if id(leaf) not in seen and leaf.__context__ is not None:
                pending.append(leaf.__context__)
            seen.add(id(leaf))
    return seen
