"""The idle grains that the default `idle_timeout_s` deactivates: those that have nothing but their declared state."""

import gc
import sys
from typing import Final

from dbgrains.actor.cells.queries import has_dependents, has_timers
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.activation.hosted_kind import ACTIVE_WARNED
from dbgrains.core.activation.lifecycle.pending_work import has_stopping_hook
from dbgrains.util.introspection import attribute_count
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind

_ONLY_ACTOR: Final = 2
"""The reference count of a grain that only its actor holds, as an argument of `sys.getrefcount`."""


class HarmlessStops:
    """Judges the idle grains of one kind, in one scan after the other."""

    def __init__(self, hosted: HostedKind, idle_timeout_s: float) -> None:
        self._hosted, self._idle_timeout_s = hosted, idle_timeout_s
        self._staying_count = 0
        self._has_found_holder = False
        self._full_collections = (_full_collection_count(), hosted.activator.system.clock.now())
        """Their number, and when it was first seen."""

    def allows(self, cell: GrainCell) -> bool:
        """True if deactivating this idle grain can lose nothing."""
        if _has_more_than_state(cell):
            self._staying_count += 1
            return False
        # A task, a callback or a registry of the application would go on to use a stopped grain.
        if sys.getrefcount(grain_in(cell)) > _ONLY_ACTOR:
            self._has_found_holder = True
            return False
        return True

    def end_scan(self) -> None:
        hosted = self._hosted
        if self._staying_count > (0 if hosted.kind.forget_after else ACTIVE_WARNED) and not hosted.has_max_active:
            hosted.activator.system.summary.warning_once(
                "idle grains are never deactivated, because they have attributes, timers or on_stopping",
                {"idle": self._staying_count},
                kind=hosted.name,
                help="they take memory, and forget_after does not delete them. Register the kind with idle_timeout_s=",
            )
        now, (count, seen_at) = hosted.activator.system.clock.now(), self._full_collections
        if self._has_found_holder and count == _full_collection_count() and now - seen_at > self._idle_timeout_s:
            gc.collect()  # the holder may be the traceback of a failed call, which an idle process never collects
        if count != _full_collection_count():
            self._full_collections = _full_collection_count(), now
        self._staying_count, self._has_found_holder = 0, False


def _has_more_than_state(cell: GrainCell) -> bool:
    if (grain := grain_in(cell)) is None or has_stopping_hook(cell) or has_timers(cell) or has_dependents(cell):
        return True
    states = grain.__dbgrains_states__
    own_count = 1 + (0 if states is None else states.attribute_count(type(grain)))  # the first is `context`
    return attribute_count(grain, "context") > own_count or any(pins(cell.id) for pins in cell.hosted.activator.pinned)


def _full_collection_count() -> int:
    count: int = gc.get_stats()[-1]["collections"]
    return count
