"""AlwaysRunning: activates the grains that a kind lists in `always`, at the start and after their member fails.

The newest member that hosts a kind is responsible for these grains, wherever they run, so during a rolling upgrade the
new version's list applies. It calls each grain periodically, which activates those that are not running. When that
member leaves, the next newest takes over.

Such a grain works in a background task, and can stay active after that task has stopped: the task crashed, or it saw
`may_act` turn false during a database outage. Each member deactivates its own grains in that state, so that they are
reactivated like any that is not running.

These kinds use `LeastActivationsStrategy` by default, which spreads the grains. `balancer` spreads them again after
members have joined.
"""

import asyncio
from itertools import batched
from typing import Final, NamedTuple

from dbgrains.core.cluster.extensions import NodePlugin
from dbgrains.errors import DbgrainsError
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import by_age
from dbgrains.util.backoff import backoff_s
lazy from dbgrains.core.activation.activation import GrainCell
lazy from dbgrains.core.cluster.node import Node

SETTLED_S: Final = 3.0
"""The time without a new member before the first activation. Otherwise the first member would get all grains."""

SETTLED_MAX_S: Final = 10.0

CHECK_INTERVAL_S: Final = 5.0
"""The interval between checks. A change in the membership also triggers one."""

CONCURRENCY_MAX: Final = 100
"""The maximum number of concurrent activations."""

BACKOFF_MIN_S: Final = 1.0

BACKOFF_MAX_S: Final = 60.0
"""The maximum backoff after a grain failed to activate."""


class AlwaysRunning(NodePlugin):
    """Keeps the always-running grains of one incarnation's kinds active."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._now = node.system.clock.now
        self._failures: dict[ClusterIdentity, _Failures] = {}

    def joined(self) -> None:
        if any(kind.always for kind in self._node.kinds.values()):
            self._node.activator.run_until_closed(self._run(), "dbgrains always running")

    async def _run(self) -> None:
        node = self._node
        await node.members.settled(SETTLED_S, SETTLED_MAX_S)
        while True:
            changed = node.members.on_next_change()
            self._deactivate_stalled()
            await self._activate_missing()
            await asyncio.wait((changed,), timeout=CHECK_INTERVAL_S)
            changed.cancel()

    def _deactivate_stalled(self) -> None:
        """Deactivate this member's grains whose background task has crashed, or whose lease has lapsed."""
        node = self._node
        for kind, hosted in node.activator.kinds.items():
            for identity, started_at in list(hosted.always_started_at.items()):
                cell = hosted.active.get(identity)
                if cell is None or not cell.may_act:
                    continue
                if (error := _task_failure(cell)) is not None:
                    event = "background task of an always-running grain failed, restarting the grain"
                elif cell.fence is not None and cell.fence.opened_at > started_at:
                    event = "lease of an always-running grain had lapsed, restarting the grain"
                else:
                    continue
                node.system.summary.warning(event, {"identity": identity}, error, member=node.member.id, kind=kind)
                node.activator.passivate(cell)

    async def _activate_missing(self) -> None:
        """Call the grains of each kind of which this member is the newest host."""
        node = self._node
        for name, kind in node.kinds.items():
            newest = max((member.id for member in node.topology.hosting(name)), key=by_age, default="")
            if newest != node.member.id:
                continue
            active = node.activator.kinds[name].active
            due = [identity for identity in kind.always if identity not in active and self._is_due(name, identity)]
            for identities in batched(due, CONCURRENCY_MAX):
                await asyncio.gather(*(self._activate(name, identity) for identity in identities))

    def _is_due(self, kind: str, identity: str) -> bool:
        failures = self._failures.get(ClusterIdentity(kind, identity))
        return failures is None or self._now() >= failures.next_attempt_at

    async def _activate(self, kind: str, identity: str) -> None:
        """Activate a grain if it is not running, and back off after a failure."""
        node, name = self._node, ClusterIdentity(kind, identity)
        try:
            await node.cluster.get(identity, kind)
        except DbgrainsError as error:
            times = 1 + (self._failures[name].times if name in self._failures else 0)
            random = node.system.random.random()
            pause_s = backoff_s(times - 1, first_s=BACKOFF_MIN_S, max_s=BACKOFF_MAX_S, jitter=0.5, random=random)
            self._failures[name] = _Failures(times, self._now() + pause_s)
            node.system.summary.warning(
                "grain that always runs did not start",
                {"identity": identity, "error": str(error), "times": times, "next_attempt_in_s": round(pause_s, 1)},
                member=node.member.id,
                kind=kind,
            )
            if times == 1:
                node.notify("grain did not start", f"{kind}/{identity}, which always runs: {error}")
        else:
            self._failures.pop(name, None)


def _task_failure(cell: GrainCell) -> BaseException | None:
    """The unhandled exception of a task in one of the grain's attributes.

    asyncio logs such an exception only when the task is garbage collected, which the attribute prevents.
    """
    owner = getattr(cell.actor, "grain", cell.actor)
    for value in getattr(owner, "__dict__", {}).values():
        # `_log_traceback` is true from the failure until someone retrieves the exception.
        if isinstance(value, asyncio.Task) and getattr(value, "_log_traceback", False):
            return value.exception()
    return None


class _Failures(NamedTuple):
    """The consecutive failed activations of a grain."""

    times: int
    next_attempt_at: float
