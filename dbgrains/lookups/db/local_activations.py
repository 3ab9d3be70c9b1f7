"""Finds this member's activations by their fence, for `reconcile` and `audit`."""

import asyncio
from collections.abc import Mapping, Sequence

from dbgrains.actor.cells.cell import Cell
from dbgrains.actor.fence import Fence
from dbgrains.concurrency.tasks import TaskSet
from dbgrains.concurrency.time_slice import SCANS_PER_STEP, paced
from dbgrains.interfaces.plugins import Activation, ClusterServices

type ActivationsByFence = Mapping[Fence, Sequence[Activation]]
"""A snapshot of activations by the strict fence of their era. Each may have stopped or changed its era since."""


class LocalActivations:
    """The activations of this member, on all shards."""

    def __init__(self, services: ClusterServices, tasks: TaskSet) -> None:
        self._services = services
        self._tasks = tasks
        self._next_scan: asyncio.Task[ActivationsByFence] | None = None

    async def by_fence(self) -> ActivationsByFence:
        """Return a snapshot that is taken after this call. Calls in the same event-loop iteration share one scan."""
        if self._next_scan is None:
            self._next_scan = self._tasks.spawn(self._scan(), "group activations")
        return await asyncio.shield(self._next_scan)

    def is_live(self, activation: Activation) -> bool:
        """Return True unless the activation has stopped, or a newer one of its grain has replaced it."""
        current = self._services.find_activation(activation.cluster_identity)
        return current is not None and current.token == activation.token and not _is_stopped(current)

    def still_using(self, fence: Fence, snapshot: Sequence[Activation]) -> list[Activation]:
        """Return the activations of a snapshot that are still live, and have not moved to another fence."""
        return [activation for activation in snapshot if uses_fence(activation, fence) and self.is_live(activation)]

    async def _scan(self) -> ActivationsByFence:
        """Group the activations by fence. There can be a million, so this yields to the event loop periodically."""
        await asyncio.sleep(0)  # lets the other shards join this scan
        self._next_scan = None  # a later caller needs a new scan, because this one could miss its activations
        by_fence: dict[Fence, list[Activation]] = {}
        async for activation in paced(self._services.activations(), SCANS_PER_STEP):
            fence = activation.fence
            if fence is not None:
                by_fence.setdefault(fence.origin, []).append(activation)
        return by_fence


def uses_fence(activation: Activation, fence: Fence) -> bool:
    """Return True if the activation uses this strict fence, or the lenient fence of the same era."""
    return activation.fence is not None and activation.fence.origin is fence


def _is_stopped(activation: object) -> bool:
    """A stopped activation stays listed until its release is acknowledged."""
    return isinstance(activation, Cell) and activation.is_stopped
