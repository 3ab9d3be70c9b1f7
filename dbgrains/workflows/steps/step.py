"""A step as its workflow sees it: attempts and backoffs, until there is a result or a final failure.

A cancellation never abandons a running attempt, whose effect may still happen. The step *absorbs* it and waits. If the
attempt succeeds, the result is returned, so that the method knows what to undo, and the cancellation is repeated at the
next `await`. While its shield holds, a step in a cleanup also absorbs cancellations between its attempts.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TypeVar

from msgspec.structs import replace

from dbgrains.jobs.failure_copy import decode_failure
from dbgrains.util.failure_text import headline_of
from dbgrains.workflows.records import AttemptEnded
from dbgrains.workflows.replay.attempt import Action, keeps_failing
from dbgrains.workflows.replay.execution import Execution, Request
from dbgrains.workflows.replay.shields import Shield
from dbgrains.workflows.replay.task import current_task

R = TypeVar("R")


async def run_step(execution: Execution, action: Action, decode: Callable[[AttemptEnded], R]) -> R:
    """Return the step's result, or raise its final failure."""
    task, name = current_task(), action.signature.name
    cancelling_before = task.cancelling()
    execution.note_handler(task.handled_error())
    with task.in_step() as shield:
        step = _Step(execution, shield)
        try:
            ended = await step.last_attempt(action)
        finally:
            execution.failing_steps.pop(step, None)
    if step.is_cancelled:
        task.repeat_cancellation(cancelling_before)
    if ended.outcome == "failed":
        failure = decode_failure(ended.payload)  # always a copy, so that the first execution behaves as its replays do
        execution.verdicts.note_step_failure(failure, ended.id, is_cleanup=shield.is_in_cleanup)
        raise failure
    if ended.outcome == "unusable":
        await execution.block(
            f"step {name!r} may have taken effect, but has no usable result: {ended.error}. After a fix, `retry()` "
            "runs the step again"
        )
    try:
        return decode(ended)
    except Exception as error:  # noqa: BLE001  a validator may raise anything
        await execution.block(f"the recorded result of step {name!r} no longer has its type: {headline_of(error)}")


class _Step:
    def __init__(self, execution: Execution, shield: Shield) -> None:
        self._execution, self._shield = execution, shield
        self.is_cancelled = False

    async def last_attempt(self, action: Action) -> AttemptEnded:
        request = Request(action)
        while True:
            ended = await self._attempt(request)
            if self.is_cancelled and ended.outcome in ("retry", "failed", "unsent") and not self._shield.holds():
                raise asyncio.CancelledError
            if ended.outcome in ("done", "failed", "unusable"):
                return ended
            if ended.backoff_s:
                self._note_failure(ended)
                await self._back_off(ended.backoff_s)
            failures = request.failures + (ended.outcome == "retry")
            # An attempt that was never sent is still owed, so `retry()` only moves it forward.
            is_extra = ended.is_shortened and ended.outcome == "retry"
            renewed = failures if ended.renews else request.renewed + is_extra
            request = Request(action, failures, replace(ended.id, attempt=ended.id.attempt + 1), renewed=renewed)

    def _note_failure(self, ended: AttemptEnded) -> None:
        if keeps_failing(ended.id, ended.backoff_s):
            times = "once" if ended.id.attempt == 1 else f"{ended.id.attempt} times"
            problem = f"step {ended.id.name!r} has failed {times}: {ended.error}\n{ended.traceback}"
            self._execution.failing_steps[self] = problem.rstrip()

    async def _attempt(self, request: Request) -> AttemptEnded:
        """Request an attempt and await its outcome. A cancellation is absorbed unless the request can be withdrawn."""
        execution = self._execution
        execution.request(request)
        while True:
            try:
                return await request.outcome()
            except asyncio.CancelledError:
                if execution.is_closed or (not self._shield.holds() and execution.withdraw(request)):
                    raise
                self.is_cancelled = True

    async def _back_off(self, backoff_s: float) -> None:
        expired = asyncio.Event()
        timer = self._execution.loop.call_later(backoff_s, expired.set)
        while not expired.is_set():
            try:
                await expired.wait()
            except asyncio.CancelledError:
                if self._execution.is_closed or not self._shield.holds():
                    timer.cancel()
                    raise
                self.is_cancelled = True
