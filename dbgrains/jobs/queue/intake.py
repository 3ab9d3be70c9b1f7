"""Intake: the pace at which a member starts stored work, so that a backlog waits in the database.

Due entries and the children of workflows start in batches, with one round trip to the store between two batches. That
request queues behind the work that has started, in the event loop and in the connection pool. So a backlog starts only
as fast as both serve it, and calls and lease renewals wait behind a few batches at most. Unlike with a limit on the
calls in flight, a method that only waits delays nothing.

The work runs on all members, so a fast member would flood a slower one. A batch therefore also waits for a *ping* of
other members, which queues behind the work in their event loops.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from math import ceil
from typing import TYPE_CHECKING, Final

from dbgrains.actor.pid import PID
from dbgrains.errors import DbgrainsError
from dbgrains.jobs.queue.calls import RUN_JOB
from dbgrains.jobs.queue.cursor import Lane
from dbgrains.jobs.queue.messages import REMINDERS_ID, GetHolds

if TYPE_CHECKING:
    from dbgrains.actor.system import ActorSystem
    from dbgrains.jobs.queue.rules import Plan
    from dbgrains.jobs.queue.store import ReminderStore, StoredReminder
    from dbgrains.model.topology import Member

BATCH_MIN: Final = 16
BATCH_MAX: Final = 256
BATCH_S: Final = 0.03
"""Batches grow while they take less than this time, so that cheap jobs pay for few round trips."""

SLOW_S: Final = 0.05
SLOWDOWN_MAX: Final = 4
"""A slower round trip divides its batch by their ratio, up to this factor. `BATCH_MIN` costly runs can take half a
second, and a call waits that long for each of its round trips.
"""

ROUND_TRIP_MAX_S: Final = 1.0
"""A shard that is down must not block the queues of other shards."""

PINGS_MAX: Final = 4
"""The members that one batch pings. In a larger cluster, they are chosen at random."""

PING_WAIT_S: Final = 0.5
PING_TIMEOUT_S: Final = 5.0
"""A member gets one ping at a time. So a silent member delays one batch in this time, by `PING_WAIT_S`."""

RUNNING_MAX: Final = 1000
"""The runs of one workflow that have a step in flight on a member, unless its `steps_max` is larger.
`workflows/runs/member_limits` enforces it.
"""


def resumes_run(reminder: StoredReminder, plan: Plan) -> bool:
    """True for the job of a run that has not ended. An expiry must not wait for those: they may need its space."""
    return plan.call is not None and reminder.name == RUN_JOB and not plan.is_expiry


class Intake:
    """Serves a member's queues and parent runs in rotation."""

    def __init__(self, store: ReminderStore, system: ActorSystem, other_hosts: Callable[[], list[Member]]) -> None:
        self._store, self._system, self._other_hosts = store, system, other_hosts
        self._pings: dict[str, asyncio.Future[object]] = {}
        """By member id."""
        self.longest_waits: dict[str, Callable[[], float]] = {}
        """By workflow, the seconds for which a step has been waiting for a slot. To its queue, the run seems busy."""
        self.runs_max: dict[str, int] = {}
        """The limit on running runs of each workflow that this member hosts."""
        self._lock = asyncio.Lock()
        self._batch_size = self._left = BATCH_MIN
        self._batch_began_at = 0.0

    def lane_of_runs(self, workflow: str, *, hosts: int) -> Lane:
        """The lane of the jobs that resume runs. It has twice its share of the running runs, as it refills at half."""
        return Lane(workflow, ceil(2 * self.runs_max.get(workflow, RUNNING_MAX) * max(1, hosts) / self._store.queues))

    async def take(self, wanted: int, queue: int) -> int:
        """Wait until some of `wanted` calls may start, and return their number. `queue` selects the store's shard."""
        async with self._lock:
            if not self._left:
                await self._begin_batch(queue)
            count = min(wanted, self._left)
            self._left -= count
            return count

    async def _begin_batch(self, queue: int) -> None:
        loop = asyncio.get_running_loop()
        sent_at = loop.time()
        await self._round_trip(queue)
        now = loop.time()
        if now - self._batch_began_at < BATCH_S:
            self._batch_size = min(BATCH_MAX, self._batch_size + BATCH_MIN // 2)
        else:
            self._batch_size = max(BATCH_MIN, self._batch_size // 2)
        slowdown = min(SLOWDOWN_MAX, max(1.0, (now - sent_at) / SLOW_S))
        self._left, self._batch_began_at = ceil(self._batch_size / slowdown), now

    async def _round_trip(self, queue: int) -> None:
        pings = self._send_pings(queue)
        with suppress(DbgrainsError, TimeoutError):
            async with asyncio.timeout(ROUND_TRIP_MAX_S):
                await self._store.used([queue])
        if unanswered := [ping for ping in pings if not ping.done()]:
            await asyncio.wait(unanswered, timeout=PING_WAIT_S)

    def _send_pings(self, queue: int) -> list[asyncio.Future[object]]:
        """`GetHolds` serves as the ping, because it changes nothing and needs no database."""
        system = self._system
        self._pings = {member_id: ping for member_id, ping in self._pings.items() if not ping.done()}
        hosts = [host for host in self._other_hosts() if host.id not in self._pings]
        hosts = system.random.sample(hosts, min(len(hosts), PINGS_MAX))
        for host in hosts:
            service = PID(host.address, REMINDERS_ID, host.id)
            self._pings[host.id] = system.root.request_future(service, GetHolds(queue), PING_TIMEOUT_S).asyncio_future
        return [self._pings[host.id] for host in hosts]
