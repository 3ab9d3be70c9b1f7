"""Notices: tells operators that a member is near a limit, that it evicts, or why it cannot."""

from collections.abc import Sequence
from typing import Final

from dbgrains.actor.cells.queries import has_timers
from dbgrains.core.activation.hosted_grain import grain_in
from dbgrains.core.grains.context import GrainBase
from dbgrains.extensions.eviction.usage import Limit
from dbgrains.logs.logger import get_logger
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.cluster.node import Node
lazy from dbgrains.extensions.eviction.usage import Usage

NAMED_FROM: Final = 100
"""A kind with fewer grains is not blamed for growing."""

INTERVAL_S: Final = 3600.0

log = get_logger(__name__)


class Notices:
    """Logs each warning at most once an hour per kind and limit, and adds it to the operators' events."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._warned_at: dict[tuple[str, str | None, Limit], float] = {}

    def near(self, usage: Usage, grown: Sequence[HostedKind]) -> None:
        named = [hosted for hosted in grown if len(hosted.active) > NAMED_FROM]
        for hosted in named:
            self._warn_of_kind("member is near a limit", hosted, usage, "their number has grown")
        if not named and usage.limit is Limit.MEMORY:
            text = (
                f"no large kind has grown in number (active grains: {self._node.activator.count:,}), so eviction "
                "does not help. Look for growing states, other data in the process, or other processes"
            )
            self._warn("member is near a limit", usage, text)

    def evicting(self, cell: GrainCell, usage: Usage) -> None:
        if has_timers(cell):
            effect = "they lose their attributes, and their timers stop until their next call"
            self._warn_of_kind("evicting grains with timers", cell.hosted, usage, effect)
        else:
            effect = "they keep their state, but lose their attributes"
            self._warn_of_kind("evicting idle grains", cell.hosted, usage, effect)

    def cannot_evict(self, hosted: HostedKind, usage: Usage, reason: str) -> None:
        if len(hosted.active) >= NAMED_FROM:
            self._warn_of_kind("cannot evict grains", hosted, usage, reason)

    def _warn_of_kind(self, event: str, hosted: HostedKind, usage: Usage, detail: str) -> None:
        text = f"{len(hosted.active):,} grains of kind {hosted.name} are active; {detail}. {_remedy(hosted)}"
        self._warn(event, usage, text, kind=hosted.name)

    def _warn(self, event: str, usage: Usage, text: str, **about: str) -> None:
        node, key = self._node, (event, about.get("kind"), usage.limit)
        if key in self._warned_at and node.clock.now() < self._warned_at[key] + INTERVAL_S:
            return
        self._warned_at[key] = node.clock.now()
        limit, used = usage.limit.value, f"{usage.used:.0%}"
        log.warning(event, **node.log_fields, **about, limit=limit, used=used, amount=usage.amount, help=text)
        node.notify(event, f"{limit} at {used} ({usage.amount}): {text}")


def _remedy(hosted: HostedKind) -> str:
    has_idle_timeout = hosted.kind.idle_timeout_s is not None and not hosted.kind.has_default_idle_timeout
    if has_idle_timeout or hosted.has_max_active:
        return "Lower the kind's idle_timeout_s or max_active, or add members"
    grain = next(map(grain_in, hosted.active.values()), None)
    if isinstance(grain, GrainBase):
        return f"Register {type(grain).__name__}.kind(idle_timeout_s=600), or add members"
    return "Register the kind with idle_timeout_s=600, or add members"
