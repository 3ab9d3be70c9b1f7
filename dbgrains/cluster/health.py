"""Health of this member: its heartbeat, a watchdog for the event loop, and the hard fence.

All three are about an event loop that does not run in time:

    Heartbeat    figures that the member gossips. They are made on the event loop, never in a thread, so that a member
                 with a blocked loop falls silent and is blocked.
    Watchdog     names the turn that blocks the loop, in the log and as an event. It never acts.
    HardFence    lets the kernel end the process when the loop is too late to suspend grains whose lease has ended.
"""

from __future__ import annotations

import asyncio
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import FrameType
from typing import TYPE_CHECKING, ClassVar, Final

from dbgrains.activation.activation import GrainCell
from dbgrains.config import LeaseConfig
from dbgrains.errors import ConfigError
from dbgrains.logger import Logger, get_logger
from dbgrains.membership.heartbeat import ActorStatistics, MemberHeartbeat, MemberState
from dbgrains.util.clock import SHORTEST_TIMER_S
from dbgrains.version import __version__

if TYPE_CHECKING:
    from dbgrains.activation.hosted_kind import HostedKind
    from dbgrains.model.topology import Member
    from dbgrains.util.clock import CoarseClock

LAG_INTERVAL_S: Final = 0.1
"""Time between two measurements of the lateness of the event loop."""

MARK_INTERVAL_S: Final = 0.1

FRAMES_MAX: Final = 25

LEAD_S: Final = 0.5
"""Time by which the kernel acts before the lease ends in the database."""

_NOW_S: Final = 0.001

log = get_logger(__name__)


class Heartbeat:
    def __init__(self, me: Callable[[], Member], kinds: Iterable[HostedKind], coarse: CoarseClock) -> None:
        """`coarse` is refreshed with each measurement, so that it tells since when a turn has been running."""
        self.state = MemberState.JOINING
        self.stalled = ""
        """Length and place of the last block of the loop; part of the next heartbeat only."""
        self.busy = 0.0
        self.relief = 0.0
        self._me = me
        self._kinds = kinds
        self._coarse = coarse
        self._lag_s = 0.0
        self._told_lag_s = 0.0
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
        """Return a heartbeat with the present figures. Troubles since the last one are told once."""
        lag_s, self._lag_s = self._lag_s, 0.0
        self._told_lag_s = lag_s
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
        """Largest delay of the event loop since the heartbeat before the last one."""
        return max(self._lag_s, self._told_lag_s)

    def _measure(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        self._coarse.refresh()
        self._lag_s = max(self._lag_s, now - self._due)
        self._due = now + LAG_INTERVAL_S
        self._timer = loop.call_at(self._due, self._measure, loop)


@dataclass(frozen=True, slots=True)
class MemberNotice:
    """Published on the event stream to put an event of this member into the operators' event log."""

    what: str
    """A short, constant event name, such as `lease lapsed`."""

    text: str


@dataclass(frozen=True, slots=True)
class LoopStalled:
    """Event on the event stream of the system: the event loop was blocked, and runs again."""

    for_s: float
    """Time since the last mark of the loop, which may be a tenth of a second before the turn began."""

    kind: str
    """Kind of the grain whose turn blocked the loop; empty if no grain was found on the stack."""

    identity: str
    stack: str
    """Stack of the thread of the loop when the block was noticed, innermost frame last. Empty if the loop ran again at
    that moment."""


class Watchdog:
    """Names the turn that blocks the event loop.

    A blocked loop cannot renew leases, answer or log, and afterwards the cause is hard to find. So a thread watches
    from outside. The loop sets a mark ten times a second. When the mark is too old, the thread reads the stack of the
    loop's thread and looks for the grain whose turn is on it. It logs at once, while the loop is still blocked. The
    event follows when the loop runs again, with the whole time.
    """

    def __init__(self, stalled_after_s: float, report: Callable[[LoopStalled], None], **names: str) -> None:
        """`report` is called on the loop. `names` are fields of the log line."""
        self._stalled_after_s = stalled_after_s
        self._report = report
        self._names = names
        self._marked_at = 0.0
        self._found: tuple[float, str, str, str] | None = None
        """The old mark, and the kind, identity and stack that were found."""
        self._timer: asyncio.TimerHandle | None = None
        self._ended = threading.Event()
        self._loop_thread = 0

    def start(self) -> None:
        self._loop_thread = threading.get_ident()
        self._marked_at = time.monotonic()
        self._mark(asyncio.get_running_loop())
        threading.Thread(target=self._watch, name="dbgrains watchdog", daemon=True).start()

    def stop(self) -> None:
        """Stop watching. The thread ends by itself."""
        self._ended.set()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _mark(self, loop: asyncio.AbstractEventLoop) -> None:
        now = time.monotonic()
        stood_s = now - self._marked_at
        if stood_s > self._stalled_after_s:
            found = self._found
            named = found[1:] if found is not None and found[0] == self._marked_at else ("", "", "")
            self._report(LoopStalled(stood_s, *named))
        self._marked_at = now
        self._timer = loop.call_later(MARK_INTERVAL_S, self._mark, loop)

    def _watch(self) -> None:
        wait_s = limit_s = self._stalled_after_s
        while not self._ended.wait(min(wait_s, threading.TIMEOUT_MAX)):
            marked_at = self._marked_at
            wait_s = marked_at + limit_s - time.monotonic()
            if wait_s <= 0:
                wait_s = limit_s
                if self._found is None or self._found[0] != marked_at:
                    self._look(marked_at)

    def _look(self, marked_at: float) -> None:
        """Find and log the turn that blocks the loop.

        This is a function of its own, so that the watchdog keeps no frame of that turn.
        """
        frame = sys._current_frames().get(self._loop_thread)
        if frame is None:
            return
        kind, identity = _turn_of(frame)
        stack = "".join(traceback.format_stack(frame)[-FRAMES_MAX:])
        if marked_at == self._marked_at:  # the loop has not moved meanwhile
            self._found = (marked_at, kind, identity, stack)
            for_s = round(time.monotonic() - marked_at, 2)
            log.error("event loop stalled", **self._names, for_s=for_s, kind=kind, identity=identity, stack=stack)


def _turn_of(frame: FrameType | None) -> tuple[str, str]:
    while frame is not None:
        for value in list(frame.f_locals.values()):
            if isinstance(value, GrainCell) and hasattr(value, "identity"):  # not a cell that is being created
                return value.kind, value.identity
        frame = frame.f_back
    return "", ""


class HardFence:
    """Kernel timer that ends this process if its event loop does not suspend grains in time.

    A gate is a comparison in our own code. Code that never returns to the event loop makes no comparison. So a timer of
    the kernel (ITIMER_REAL, whose SIGALRM keeps its default action) runs against each lease. Each renewal sets it to a
    little before the end of the lease. The event loop removes it when the gates of that lease have closed. If the loop
    is too late, the kernel ends the process. It does so also after a pause of the process, before its next instruction.

    One timer serves all leases of a member. The owner of the leases drives it: the database lookup for its shards, the
    node for its registration if the lookup decides by views.
    """

    _in_use: ClassVar[HardFence | None] = None
    """The fence that uses the timer: a process has only one."""

    def __init__(self, boottime: Callable[[], float], config: LeaseConfig, log: Logger) -> None:
        self._boottime = boottime
        self._log = log
        self._is_announced = False
        # Tight margins are for tests; even then the gates must get their chance first.
        self._after_gates_s = config.margin_s - min(LEAD_S, config.margin_s * 0.4)
        self._gates_shut_at: dict[int, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Take the timer until `ended`. ConfigError when other code of this process uses it or its signal."""
        if not hasattr(signal, "setitimer"):
            raise ConfigError('hard_fence: got "kill"; this platform has no ITIMER_REAL, expected "off"')
        if HardFence._in_use is not None:
            raise ConfigError(
                'hard_fence: got "kill", but another member in this process has it, and there is one timer; expected '
                '"off" here'
            )
        if signal.getsignal(signal.SIGALRM) is not signal.SIG_DFL or signal.getitimer(signal.ITIMER_REAL)[0] > 0:
            raise ConfigError(
                'hard_fence: got "kill", but this process uses SIGALRM or ITIMER_REAL already; expected "off" here'
            )
        HardFence._in_use = self

    def renewed(self, lease: int, valid_until: float) -> None:
        """Note a renewal: the lease with this number lets grains act until `valid_until` (boottime)."""
        if not self._is_announced:
            self._is_announced = True
            self._log.info("hard fence: the kernel ends this process if it does not stop in time by itself")
        self._gates_shut_at[lease] = valid_until
        self._arm()

    def ended(self) -> None:
        """Release the timer. Harmless if `begin` was never called."""
        if HardFence._in_use is self:
            HardFence._in_use = None
            self._gates_shut_at.clear()
            self._arm()

    def _arm(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._gates_shut_at:
            signal.setitimer(signal.ITIMER_REAL, 0)
            return
        left_s = min(self._gates_shut_at.values()) - self._boottime()
        signal.setitimer(signal.ITIMER_REAL, max(_NOW_S, left_s + self._after_gates_s))
        self._timer = asyncio.get_running_loop().call_later(max(SHORTEST_TIMER_S, left_s), self._gates_have_shut)

    def _gates_have_shut(self) -> None:
        """Remove the leases that have ended: the loop runs, so their gates are closed and need no kernel."""
        self._timer = None
        now = self._boottime()
        for lease in [lease for lease, at in self._gates_shut_at.items() if at <= now]:
            del self._gates_shut_at[lease]
        self._arm()
