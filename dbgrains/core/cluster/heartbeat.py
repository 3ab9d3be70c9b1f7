"""Heartbeat: the load figures that this member gossips.

They are produced on the event loop, never in a thread, so a member with a blocked loop stops sending them and is
declared dead.
"""

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from dbgrains.core.membership.heartbeat import ActorStatistics, MemberHeartbeat, MemberState
from dbgrains.version import __version__
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.model.topology import Member
lazy from dbgrains.util.clock import CoarseClock

LAG_INTERVAL_S: Final = 0.1
"""The interval between measurements of event loop lag."""


class Heartbeat:
    """Builds this member's heartbeats, and measures event loop lag for them."""

    def __init__(self, me: Callable[[], Member], kinds: Iterable[HostedKind], coarse: CoarseClock) -> None:
        """Each lag measurement also refreshes `coarse`, the clock that timestamps the start of turns."""
        self.state = MemberState.JOINING
        self.stalled = ""
        """The duration and location of the last stall. Sent in the next heartbeat only."""
        self.busy = 0.0
        self.relief = 0.0
        self.on_tick: list[Callable[[], None]] = []
        """Called after each lag measurement, for periodic work that should not wake an idle member by itself."""
        self._me = me
        self._kinds = kinds
        self._coarse = coarse
        self._lag_s = 0.0
        self._reported_lag_s = 0.0
        self._due = 0.0
        self._timer: asyncio.TimerHandle | None = None

    def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._coarse.refresh()
        self._due = loop.time() + LAG_INTERVAL_S
        self._timer = loop.call_at(self._due, self._measure, loop)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def __call__(self) -> MemberHeartbeat:
        """Build the next heartbeat. The lag and any stall since the previous one are reported only once."""
        lag_s, self._lag_s = self._lag_s, 0.0
        self._reported_lag_s = lag_s
        stalled, self.stalled = self.stalled, ""
        state = MemberState.STALLED if stalled and self.state is MemberState.ACTIVE else self.state
        counts = {hosted.name: len(hosted.active) for hosted in self._kinds}
        return MemberHeartbeat(
            self._me(),
            state,
            actor_statistics=ActorStatistics(counts),
            loop_lag_s=lag_s,
            version=__version__,
            stalled=stalled,
            busy=self.busy,
            relief=self.relief,
        )

    @property
    def loop_lag_s(self) -> float:
        """The maximum event loop lag in the current and the previous heartbeat interval."""
        return max(self._lag_s, self._reported_lag_s)

    def _measure(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        self._coarse.refresh()
        self._lag_s = max(self._lag_s, now - self._due)
        self._due = now + LAG_INTERVAL_S
        self._timer = loop.call_at(self._due, self._measure, loop)
        for callback in self.on_tick:
            callback()
