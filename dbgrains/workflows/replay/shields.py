"""Decides which work a cancellation must spare. `task` applies the decision to asyncio's tasks.

A step, child or task gets a `Shield` from the place where it starts. The shield is active if that place is in a
cleanup block, or in a task whose own shield is active. Only that cleanup can give the work up, in one of two ways:

* A timeout that it has opened expires. That does not affect a further cleanup inside the timeout's block.
* It cancels a task that it has created.

The number of cleanup blocks around a place, its *depth*, tells "inside the cleanup" from "outside".
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple


@dataclass(frozen=True, slots=True, eq=False)
class Shield:
    """A place in a task, and the protection of the work that starts there."""

    owner: TaskShields
    depth: int
    error: BaseException | None
    """The exception that is being handled there."""

    @property
    def is_in_cleanup(self) -> bool:
        return self.depth > 0 or self.owner.inherited is not None

    def is_active(self) -> bool:
        """False outside cleanup, and once the innermost cleanup has given this work up."""
        if not all(self._is_nested_in(timeout.opened_at) for timeout in self.owner.expired.values()):
            return False
        return self.depth > 0 or self.owner.is_task_shielded()

    def _is_nested_in(self, outer: Shield) -> bool:
        # While an exception is thrown into an async generator, Python can hide the frames of its callers. The depth is
        # then too low, but a new exception still proves a further handler.
        return self.depth > outer.depth or (self.error is not None and self.error is not outer.error)


class CleanupTimeout(NamedTuple):
    """An `asyncio.timeout` that a cleanup has opened."""

    opened_at: Shield
    cancelling_before: int
    """The task's `cancelling()` at that time."""
    raised_before: int
    """That count without the cancellations that were still deferred."""


class TaskShields:
    """The shields of one task."""

    def __init__(self, inherited: Shield | None) -> None:
        self.inherited = inherited
        """The place where a cleanup has created this task. None for other tasks."""
        self.expired: dict[asyncio.Timeout, CleanupTimeout] = {}
        """The timeouts of its cleanup that have expired, until their blocks end."""
        self.cleanup_steps: set[Shield] = set()
        """The unfinished steps and children of its cleanup, including those in tasks that the cleanup has created."""
        self._is_given_up = False

    def is_task_shielded(self) -> bool:
        """True if a cleanup has created this task, and has not given it up."""
        return self.inherited is not None and not self._is_given_up and self.inherited.is_active()

    def note_cancelled_at(self, place: Shield) -> None:
        """Give this task up if `place` is in its creator's cleanup."""
        if self.inherited is not None and place.owner is self.inherited.owner and place.depth >= self.inherited.depth:
            self._is_given_up = True

    @contextmanager
    def during_step(self, shield: Shield) -> Iterator[Shield]:
        """List a cleanup's step in `cleanup_steps`: of this task, and of each task for which this one cleans up."""
        owners = list(self._with_creators()) if shield.is_in_cleanup else []
        for owner in owners:
            owner.cleanup_steps.add(shield)
        try:
            yield shield
        finally:
            for owner in owners:
                owner.cleanup_steps.remove(shield)

    def delays(self, cancelling_before: int) -> bool:
        """True if a cancellation must wait for `cleanup_steps`. It arrived when `cancelling()` had this value."""
        if not self.cleanup_steps:
            return False
        if self.expired:  # a cancellation that is older than these timeouts came from outside
            is_from_cleanup = any(cancelling_before >= timeout.cancelling_before for timeout in self.expired.values())
        else:
            is_from_cleanup = self.inherited is not None and not self.is_task_shielded()
        return not is_from_cleanup or all(step.is_active() for step in self.cleanup_steps)

    def _with_creators(self) -> Iterator[TaskShields]:
        owner = self
        yield owner
        while owner.inherited is not None:
            owner = owner.inherited.owner
            yield owner
