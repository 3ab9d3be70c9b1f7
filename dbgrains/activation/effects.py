"""Effects of a turn: what a second run of its call would do again, such as saves, messages and calls of other grains.

The error of a turn is `retryable` only if the turn has no effects, or its method is `@readonly` or `@idempotent`.
docs/errors.md lists the effects for users.

An effect counts from its beginning, because the turn may fail meanwhile in another task. It is taken back if it fails
without a change. A failure in a task other than the turn's own counts too: the other tasks of an `asyncio.gather` go on
after an error, and may have effects when the caller has been answered.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

from dbgrains.actor.process import has_changed_nothing

if TYPE_CHECKING:
    from dbgrains.activation.job_attempt import JobAttempt


class CountsEffects(Protocol):
    effects: int
    job: JobAttempt | None
    failed_in: object
    """The task in which the last operation of the turn has failed; None before."""

    @property
    def shares_effects(self) -> bool:
        """True if the `SharedEffects` of its activation have grown since the turn began."""
        ...


class SharedEffects:
    """Counts the effects and failures of an activation's tasks that belong to no turn. Each turn that runs beside the
    mailbox may wait for such a task. The count only grows, so such a turn just notes it at its beginning."""

    effects = 0
    job: JobAttempt | None = None


def has_effects(turn: CountsEffects | None) -> bool:
    """True if a second run may do something twice. Call it in the task of the turn, not in one that it has started."""
    return turn is not None and (turn.effects > 0 or turn.shares_effects or _has_failed_elsewhere(turn))


def record_effect(turns: Collection[CountsEffects | SharedEffects]) -> None:
    for turn in turns:
        turn.effects += 1


def record_failure(turn: CountsEffects | SharedEffects, error: BaseException, *, was_counted: bool) -> None:
    """Note that an operation of the turn has failed. `was_counted`: it began as an effect, and was no read."""
    if isinstance(error, asyncio.CancelledError):
        return
    if isinstance(turn, SharedEffects):
        turn.effects += 1
        return
    if was_counted and has_changed_nothing(error):
        turn.effects -= 1
    if _has_failed_elsewhere(turn):  # one of the two tasks is not the turn's own
        turn.effects += 1
    turn.failed_in = asyncio.current_task()


def _has_failed_elsewhere(turn: CountsEffects) -> bool:
    return turn.failed_in is not None and turn.failed_in is not asyncio.current_task()


class Operation:
    """Counts the body of a `with` as an effect of `turns`, unless it `is_repeatable`, and notes its failure."""

    __slots__ = ("_is_repeatable", "_turns")

    def __init__(self, turns: Collection[CountsEffects | SharedEffects], *, is_repeatable: bool = False) -> None:
        self._turns = turns
        self._is_repeatable = is_repeatable

    def __enter__(self) -> None:
        if not self._is_repeatable:
            for turn in self._turns:
                if turn.job is not None:
                    turn.job.check_not_suspended()
            record_effect(self._turns)

    def __exit__(self, _: object, error: BaseException | None, __: object) -> None:
        if error is not None:
            for turn in self._turns:
                record_failure(turn, error, was_counted=not self._is_repeatable)
