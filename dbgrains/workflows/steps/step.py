"""A step as its workflow sees it: attempts and backoffs, until there is a result or a final failure.

A cancellation never abandons a running attempt, whose effect may still happen. The step *defers* it and waits. If the
attempt succeeds, the result is returned, so that the method knows what to undo, and the cancellation is redelivered at
the next `await`. While its shield is active, a step in a cleanup also defers cancellations between its attempts.
"""

import asyncio
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Final

from msgspec.structs import replace

from dbgrains.errors.failure_text import headline_of
from dbgrains.serialization.exceptions.failure_copy import decode_failure
from dbgrains.state.encoding.renamed_fields import renamed_fields
from dbgrains.workflows.records import AttemptEnded
from dbgrains.workflows.replay.attempt import Action, keeps_failing
from dbgrains.workflows.replay.execution import Execution, Request
from dbgrains.workflows.replay.findings import Finding
from dbgrains.workflows.replay.shields import Shield
from dbgrains.workflows.replay.task import current_task
from dbgrains.workflows.replay.timers import BACKOFF

_FINAL: Final = ("done", "failed", "unusable")
"""The outcomes after which a step makes no further attempt."""

_WITHOUT_SUCCESS: Final = ("retry", "failed", "unsent")
"""The outcomes of an attempt that has raised, or has not run."""


async def run_step[R](execution: Execution, action: Action, decode: Callable[[AttemptEnded], R]) -> R:
    """Run a step with its retries. Return its result, or raise its final failure.

    A cancellation waits for a running attempt: if that has charged a card, the workflow needs the result to refund it.
    The cancellation is then redelivered at the workflow's next `await`.
    """
    task = current_task()
    cancelling_before = task.cancelling()
    execution.note_if_compensating(task.handled_error())
    with task.shield_if_in_cleanup() as shield:  # a step in `except` or `finally` keeps retrying when it is cancelled
        step = _Step(execution, shield)
        try:
            ended = await step.run_attempts(action)
        finally:
            execution.failing_steps.pop(step, None)
    if step.has_deferred_cancellation:
        task.redeliver_cancellation(cancelling_before)
    if ended.outcome == "failed":
        failure = decode_failure(ended.payload)  # always a copy, so that the first execution behaves as its replays do
        # If the workflow does not catch it, this record distinguishes it from a bug in the workflow's own code.
        execution.verdicts.note_step_failure(failure, ended.id, is_cleanup=shield.is_in_cleanup)
        raise failure
    return await _result_or_block(execution, action.signature.name, ended, decode)


def check_renames(execution: Execution, name: str, payload: bytes, value: object) -> None:
    """Report a result or signal that earlier code has recorded with other field names."""
    if renamed_fields(payload, value):
        execution.findings.add(Finding("renamed_field", name))


async def _result_or_block[R](
    execution: Execution, name: str, ended: AttemptEnded, decode: Callable[[AttemptEnded], R]
) -> R:
    """Decode a step's result, or else block the run until it is repaired.

    The step may have taken effect, so an exception would be wrong: the workflow would treat the step as failed.
    """
    if ended.outcome == "unusable":
        await execution.block_forever(
            f"step {name!r} may have taken effect, but has no usable result: {ended.error}. After a fix, `retry()` "
            "runs the step again"
        )
    try:
        return decode(ended)
    except Exception as error:  # noqa: BLE001  a validator may raise anything
        await execution.block_forever(
            f"the recorded result of step {name!r} no longer has its type: {headline_of(error)}"
        )


class _Step:
    """Retries one step of a workflow. A cancellation is *deferred* while an attempt runs. A step in a cleanup block,
    such as `finally`, has an active shield, and defers it until its last attempt.
    """

    def __init__(self, execution: Execution, shield: Shield) -> None:
        self._execution, self._shield = execution, shield
        self.has_deferred_cancellation = False

    async def run_attempts(self, action: Action) -> AttemptEnded:
        """Make attempts, with a backoff between them, and return the outcome of the last one."""
        request = Request(action)
        ended = await self._attempt(request)
        while True:
            if self.has_deferred_cancellation and ended.outcome in _WITHOUT_SUCCESS and not self._shield.is_active():
                raise asyncio.CancelledError  # there is no result to wait for any more
            if ended.outcome in _FINAL:
                return ended
            if ended.backoff_s:
                self._note_failure(ended)
                await self._back_off(ended.backoff_s)
            request = _next_request(request, ended)
            with self._counted_against_rates(request, ended):
                ended = await self._attempt(request)

    @contextmanager
    def _counted_against_rates(self, retry: Request, last: AttemptEnded) -> Generator[None]:
        """Make `retry` wait for the `per_second` of each `workflow.limit` block that the step is in."""
        execution = self._execution
        blocks = () if last.renews else retry.claims  # after `retry(failed=True)`, the blocks themselves queue again
        attempt = f"{execution.call_id(last.id)[:12]} {last.id.attempt}"
        rates = execution.claims.open_for_retry(blocks, attempt, execution.loop.now_us)
        retry.claims += rates
        try:
            yield
        finally:
            for claim in rates:
                del execution.claims.open[claim.signal]

    def _note_failure(self, ended: AttemptEnded) -> None:
        if keeps_failing(ended.id, ended.backoff_s):
            times = "once" if ended.id.attempt == 1 else f"{ended.id.attempt} times"
            problem = f"step {ended.id.name!r} has failed {times}: {ended.error}\n{ended.traceback}"
            self._execution.failing_steps[self] = problem.rstrip()

    async def _attempt(self, request: Request) -> AttemptEnded:
        """Request an attempt and await its outcome. A cancellation is deferred unless the request can be withdrawn."""
        execution = self._execution
        execution.request(request)
        while True:
            try:
                return await request.outcome()
            except asyncio.CancelledError:
                if execution.is_closed or (not self._shield.is_active() and execution.withdraw(request)):
                    raise
                self.has_deferred_cancellation = True

    async def _back_off(self, backoff_s: float) -> None:
        """Sleep before the next attempt. A shielded step, such as a refund, defers a cancellation and sleeps on."""
        expired = asyncio.Event()
        with self._execution.loop.timer_kind(BACKOFF):
            timer = self._execution.loop.call_later(backoff_s, expired.set)
        while not expired.is_set():
            try:
                await expired.wait()
            except asyncio.CancelledError:
                if self._execution.is_closed or not self._shield.is_active():  # closed: the run is leaving memory
                    timer.cancel()
                    raise
                self.has_deferred_cancellation = True


def _next_request(last: Request, ended: AttemptEnded) -> Request:
    """Return the request for a step's next attempt. Attempts that an operator asks for do not use up its limit."""
    has_raised = ended.outcome == "retry"  # otherwise an outage kept it from running, or it is rerun after a fix
    failures = last.failures + has_raised
    if ended.renews:  # `retry(failed=True)` gives the step all its attempts again
        uncounted = failures
    elif ended.is_shortened and has_raised:  # `retry()` has ended the backoff, which adds one attempt
        uncounted = last.uncounted_failures + 1
    else:
        uncounted = last.uncounted_failures
    next_id = replace(ended.id, attempt=ended.id.attempt + 1)
    return Request(last.action, failures, next_id, uncounted_failures=uncounted)
