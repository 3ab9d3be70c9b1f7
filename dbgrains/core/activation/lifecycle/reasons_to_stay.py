"""Why a member must not deactivate a grain of its own accord, as for rebalancing or eviction."""

from collections.abc import Callable, Iterable

from dbgrains.actor.cells.queries import has_dependents
from dbgrains.core.activation.hosted_grain import grain_in
lazy from dbgrains.core.activation.activation import GrainCell


def reason_to_stay(cell: GrainCell, pinned: Iterable[Callable[[str], bool]]) -> str | None:
    """A phrase that follows a number of grains, such as "12 are in use". None if the grain may be deactivated."""
    kind = cell.hosted.kind
    if not cell.is_idle:
        return "are in use"
    if not cell.may_act:  # it could not save in `on_stopping`
        return "wait for the lease"
    if not kind.may_move(grain_in(cell)):
        return "have stays=True" if kind.stays else "may hold data only in memory"
    if has_dependents(cell):
        return "have a timer, child, watch or pending reply"
    if any(pins(cell.id) for pins in pinned):
        return "are subscribed by PID"
    return None
