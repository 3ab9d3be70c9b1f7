"""AlwaysRunning: starts the grains that a kind names in `always`, without a call, and again when their member is lost.

The newest member that hosts a kind looks after these grains, wherever they run: during a deployment its list counts,
and the lists of older members don't. It calls each of them now and then, which starts those that run nowhere. When that
member leaves, the next one goes on.

Such a grain works in a background task, and can stay active after that task has stopped: the task crashed, or it saw
`may_act` turn false during a database outage. Each member deactivates those of its own grains, so that they are
restarted like any that runs nowhere.

The strategy of such a kind is `LeastActivationsStrategy` by default, so the grains are spread. `balancer` spreads them
again when members have joined.
"""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Final, NamedTuple

from dbgrains.errors import DbgrainsError
from dbgrains.model.identity import ClusterIdentity
from dbgrains.model.topology import by_age
from dbgrains.util.backoff import backoff_s

if TYPE_CHECKING:
    from dbgrains.activation.activation import GrainCell
    from dbgrains.cluster.node import Node
    from dbgrains.messaging.client import RequestPath

SETTLED_S: Final = 3.0
"""Members that start together wait until none has come for this long. Otherwise the first one would get all grains."""

SETTLED_MAX_S: Final = 10.0

LOOK_S: Final = 5.0
"""Interval at which the grains are called, besides each time that the members change."""

AT_ONCE_MAX: Final = 100
"""Grains that are called at the same time."""

PAUSE_MIN_S: Final = 1.0

PAUSE_MAX_S: Final = 60.0
"""Longest pause before a grain that failed to start is tried again. Pauses double up to it."""


class AlwaysRunning:
    """Looks after the grains of one incarnation's kinds that always run."""

    def __init__(self, node: Node, requests: RequestPath) -> None:
        self._node = node
        self._requests = requests
        self._now = node.system.clock.now
        self._failures: dict[ClusterIdentity, _Failures] = {}

    async def run(self) -> None:
        """Keep the grains running. Runs until cancelled."""
        node = self._node
        if not any(kind.always for kind in node.kinds.values()):
            return
        await node.members.settled(SETTLED_S, SETTLED_MAX_S)
        while True:
            changed = node.members.on_next_change()
            self._deactivate_stalled()
            await self._look()
            await asyncio.wait((changed,), timeout=LOOK_S)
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
                elif cell.gate is not None and cell.gate.opened_at > started_at:
                    event = "lease of an always-running grain had lapsed, restarting the grain"
                else:
                    continue
                node.system.summary.warning(event, {"identity": identity}, error, member=node.member.id, kind=kind)
                node.activator.passivate(cell)

    async def _look(self) -> None:
        """Call the grains of those kinds of which this is the newest member."""
        node = self._node
        for name, kind in node.kinds.items():
            newest = max((member.id for member in node.topology.hosting(name)), key=by_age, default="")
            if newest != node.member.id:
                continue
            active = node.activator.kinds[name].active
            due = [identity for identity in kind.always if identity not in active and self._is_due(name, identity)]
            for first in range(0, len(due), AT_ONCE_MAX):
                await asyncio.gather(*(self.start(name, identity) for identity in due[first : first + AT_ONCE_MAX]))

    def _is_due(self, kind: str, identity: str) -> bool:
        failures = self._failures.get(ClusterIdentity(kind, identity))
        return failures is None or self._now() >= failures.next_attempt_at

    async def start(self, kind: str, identity: str) -> None:
        """Start a grain if it runs nowhere. After a failure the next attempt comes later each time."""
        node, name = self._node, ClusterIdentity(kind, identity)
        try:
            await self._requests.get(identity, kind)
        except DbgrainsError as error:
            times = 1 + (self._failures[name].times if name in self._failures else 0)
            random = node.system.random.random()
            pause_s = backoff_s(times - 1, first_s=PAUSE_MIN_S, max_s=PAUSE_MAX_S, jitter=0.5, random=random)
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
    """Failed attempts in a row to start a grain."""

    times: int
    next_attempt_at: float
