"""LostWork: the pending saves and `on_stopping` hooks that a member could not finish.

`dbgrains run` chooses its exit code by it, so only what is lost after the member has begun to leave counts.
"""

from collections.abc import Callable

from dbgrains.actor.messages import Stopped
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.lifecycle.pending_work import has_stopping_hook, has_unsaved_state
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.protocols import ActivationHost


class LostWork:
    def __init__(self, activator: ActivationHost, cells: Callable[[], list[GrainCell]]) -> None:
        self._activator = activator
        self._cells = cells
        self._is_recorded = False

    @property
    def exists(self) -> bool:
        """After a drain: True if a loss was recorded, or a grain that did not stop has a pending save or a hook."""
        if self._is_recorded:
            return True
        return any(has_unsaved_state(cell) or _awaits_hook(cell) for cell in self._cells())

    def record_saves(self) -> None:
        """Record that a grain has stopped with a pending `save_later`."""
        if self._activator.closed is not None:
            self._is_recorded = True

    def record_hook(self, cell: GrainCell) -> None:
        """Record that a grain cannot finish its `on_stopping`, if it has one that is still due."""
        if self._activator.closed is not None and _awaits_hook(cell):
            self._is_recorded = True


def _awaits_hook(cell: GrainCell) -> bool:
    """True if an application's grain has an `on_stopping` that has not finished."""
    if not has_stopping_hook(cell) or isinstance(cell.message, Stopped):
        return False
    return not getattr(grain_in(cell), "_can_skip_stopping", False)
