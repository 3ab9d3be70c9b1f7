"""Three ways to deal with a blocked event loop on this member.

Heartbeat    the load figures that the member gossips. They are produced on the event loop, never in a thread, so a
             member with a blocked loop stops sending them and is declared dead.
Watchdog     reports the turn that blocks the loop, in the log and as an event. It notices debuggers too.
HardFence    has the kernel kill the process if the loop cannot suspend grains before their lease expires.
"""

from __future__ import annotations

import asyncio
import signal
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, ClassVar, Final, TypeGuard

from dbgrains.config import LeaseConfig
from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.cluster import debuggers
from dbgrains.core.cluster.garbage_collection.rules import is_caused_by_collection
from dbgrains.core.cluster.garbage_collection.throttle import throttle
from dbgrains.core.membership.heartbeat import ActorStatistics, MemberHeartbeat, MemberState
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import Logger, get_logger
from dbgrains.process import pid1
from dbgrains.util.clock import SHORTEST_TIMER_S
from dbgrains.util.stacks import ThreadStack
from dbgrains.version import __version__

if TYPE_CHECKING:
    from dbgrains.core.activation.hosted_kind import HostedKind
    from dbgrains.model.topology import Member
    from dbgrains.util.clock import CoarseClock

LAG_INTERVAL_S: Final = 0.1
"""The interval between measurements of event loop lag."""

MARK_INTERVAL_S: Final = 0.1

DEBUGGER_CHECK_S: Final = 0.5
"""How often the watchdog checks whether a debugger has stopped a blocked loop."""

FRAMES_MAX: Final = 25

LEAD_S: Final = 0.5
"""The time between the kernel's kill and the expiry of the lease in the database."""

_NOW_S: Final = 0.001

log = get_logger(__name__)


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


@dataclass(frozen=True, slots=True)
class MemberNotice:
    """Published on the event stream to put an event of this member into the operators' event log."""

    what: str
    """A short, constant event name, such as `lease lapsed`."""

    text: str


@dataclass(frozen=True, slots=True)
class LoopStalled:
    """Published on the event stream when the event loop resumes after it was blocked."""

    for_s: float
    """The time since the watchdog last saw the loop run, which is up to 0.1 s before the blocking turn started."""

    kind: str
    """The kind of the grain whose turn blocked the loop. Empty if no grain was found on the stack."""

    identity: str
    """The ID of the grain whose turn blocked the loop. Empty if no grain was found on the stack."""
    stack: str
    """The stack of the loop's thread when the stall was detected, innermost frame last. Empty if the loop resumed
    before the stack was read.
    """

    is_garbage_collection: bool = False
    """True if Python's garbage collector blocked the loop. `kind`, `identity` and `stack` are then empty."""


def describe_stall(event: LoopStalled) -> str:
    """The duration and the cause of a stall, for operators."""
    if event.is_garbage_collection:
        return f"{event.for_s:.1f} s in garbage collection"
    return f"{event.for_s:.1f} s" + (f" in {event.kind}/{event.identity}" if event.kind else "")


class Watchdog:
    """Finds the turn that blocks the event loop.

    A blocked loop cannot renew leases, respond or log, and the cause is hard to find afterwards, so a thread watches
    it. The loop writes a timestamp ten times a second. When the timestamp is too old, the thread reads the stack of the
    loop's thread, finds the grain on it, and logs it while the loop is still blocked. `LoopStalled` follows when the
    loop resumes, with the full duration.

    The thread cannot run during a garbage collection, and would afterwards find a grain that is not to blame. So the
    loop logs such a stall itself.

    If a debugger has stopped the loop, the thread disables the hard fence instead of logging the stack.
    """

    def __init__(self, stalled_after_s: float, report: Callable[[LoopStalled], None], **names: str) -> None:
        """`report` is called on the event loop. `names` become fields of the log event."""
        self._stalled_after_s = stalled_after_s
        self._report = report
        self._names = names
        self._loop_alive_at = 0.0
        self._collecting_s = 0.0
        """The total duration of garbage collections at the last timestamp."""
        self._captured_stall: tuple[float, str, str, str] | None = None
        """The timestamp before the last detected stall, and the kind, identity and stack found for it."""
        self._timer: asyncio.TimerHandle | None = None
        self._ended = threading.Event()
        self._loop_thread = 0

    def start(self) -> None:
        self._loop_thread = threading.get_ident()
        self._loop_alive_at = time.monotonic()
        self._record_loop_alive(asyncio.get_running_loop())
        thread = threading.Thread(target=self._watch, name="dbgrains watchdog", daemon=True)
        debuggers.keep_running(thread)
        thread.start()

    def stop(self) -> None:
        """Stop watching, without waiting for the thread to exit."""
        self._ended.set()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _record_loop_alive(self, loop: asyncio.AbstractEventLoop) -> None:
        """Periodically record that the event loop runs, and report a stall if the previous record is too old.

        During the stall, the watchdog thread may have stored the blocking grain and its stack in `_captured_stall`.
        """
        now = time.monotonic()
        blocked_s = now - self._loop_alive_at
        if blocked_s > self._stalled_after_s:
            found = self._captured_stall
            if found is not None and found[0] == self._loop_alive_at:  # otherwise it describes an earlier stall
                _, kind, identity, stack = found
                self._report(LoopStalled(blocked_s, kind, identity, stack))
            elif self._is_garbage_collection(blocked_s):
                log.error("event loop stalled", **self._names, for_s=round(blocked_s, 2), cause="garbage collection")
                self._report(LoopStalled(blocked_s, "", "", "", is_garbage_collection=True))
            else:
                self._report(LoopStalled(blocked_s, "", "", ""))
        self._loop_alive_at = now
        self._collecting_s = throttle.collecting_s()
        self._timer = loop.call_later(MARK_INTERVAL_S, self._record_loop_alive, loop)

    def _is_garbage_collection(self, blocked_s: float) -> bool:
        return is_caused_by_collection(blocked_s, throttle.collecting_s() - self._collecting_s)

    def _watch(self) -> None:
        """The watchdog thread: sleep until the loop's timestamp would be too old, and capture each stall once."""
        limit_s = self._stalled_after_s
        wait_s = interval_s = min(limit_s, DEBUGGER_CHECK_S)
        while not self._ended.wait(wait_s):
            alive_at = self._loop_alive_at
            blocked_s = time.monotonic() - alive_at
            if blocked_s >= interval_s and debuggers.is_stopped(self._loop_thread):
                self._captured_stall = (alive_at, "", "", "")
                self._allow_debugging()
            elif blocked_s >= limit_s:
                is_captured = self._captured_stall is not None and self._captured_stall[0] == alive_at
                if not is_captured and not self._is_garbage_collection(blocked_s):
                    self._try_capturing_stack(alive_at)
            wait_s = min(interval_s, limit_s - blocked_s) if blocked_s < limit_s else interval_s

    def _allow_debugging(self) -> None:
        is_first_stop = not debuggers.was_used.is_set()
        debuggers.was_used.set()
        if HardFence.disarm() and is_first_stop:
            log.warning("stopped in a debugger: the hard fence is off until the process restarts", **self._names)

    def _try_capturing_stack(self, alive_at: float) -> None:
        """No error may end the thread. The frames hold the application's objects, and change while they are read."""
        self._captured_stall = (alive_at, "", "", "")
        try:
            self._capture_stack(alive_at)
        except Exception as error:  # noqa: BLE001  the stall is reported without its stack
            log.error("event loop stalled", **self._names, stack=f"unavailable: {error!r}")

    def _capture_stack(self, alive_at: float) -> None:
        """Find and log the turn that blocks the loop.

        This is a separate function so that the watchdog thread does not keep that turn's frames alive.
        """
        frames = ThreadStack(self._loop_thread)
        if not frames:
            return
        kind, identity = _turn_of(frames)
        stack = "".join(frames.summary().format()[-FRAMES_MAX:])
        if alive_at == self._loop_alive_at:  # the loop did not resume while the stack was read
            self._captured_stall = (alive_at, kind, identity, stack)
            for_s = round(time.monotonic() - alive_at, 2)
            log.error("event loop stalled", **self._names, for_s=for_s, kind=kind, identity=identity, stack=stack)


def _turn_of(stack: ThreadStack) -> tuple[str, str]:
    for value in stack.local_values():
        if _is_cell(value) and hasattr(value, "identity"):  # not a cell that is being created
            return value.kind, value.identity
    return "", ""


def _is_cell(value: object) -> TypeGuard[GrainCell]:
    """Avoids `isinstance`, which would evaluate a lazy proxy such as `request.user` in this thread."""
    return issubclass(type(value), GrainCell)


class HardFence:
    """A kernel timer that kills this process if its event loop does not suspend grains in time.

    A fence is only a comparison in Python code, and code that never returns to the event loop never makes it. Such code
    could still write after another member has taken over its grain. So each lease renewal sets a kernel timer
    (ITIMER_REAL, with the default action for SIGALRM) to shortly before the lease expires in the database. The event
    loop clears the timer once the fences of that lease have closed. If the loop is too late, the kernel kills the
    process. A process that was paused is killed before its next instruction. Once a debugger has stopped the loop, the
    timer is no longer set.

    One timer serves all leases of a member. The owner of the leases drives it: the database lookup for its shards, or
    the node for its registration if the lookup is based on views.
    """

    _in_use: ClassVar[HardFence | None] = None
    """The fence that owns the timer. A process has only one ITIMER_REAL."""

    def __init__(self, boottime: Callable[[], float], config: LeaseConfig, log: Logger) -> None:
        self._boottime = boottime
        self._log = log
        self._is_announced = False
        self._has_reported_handler = False
        # The fences must close before the kill even with the tight margins of tests.
        self._after_fences_s = config.margin_s - min(LEAD_S, config.margin_s * 0.4)
        self._fences_shut_at: dict[int, float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def begin(self) -> None:
        """Take the timer until `ended`. Raises ConfigError if other code in this process uses it or its signal."""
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
        """Record that lease number `lease` is valid until `valid_until`, in boottime."""
        if not self._is_announced:
            self._is_announced = True
            self._log.info("hard fence enabled: the process exits if a blocked event loop outlasts its lease")
        self._fences_shut_at[lease] = valid_until
        self._arm()

    def ended(self) -> None:
        """Release the timer. Does nothing if this fence does not own it."""
        if HardFence._in_use is self:
            HardFence._in_use = None
            self._fences_shut_at.clear()
            self._arm()

    @classmethod
    def disarm(cls) -> bool:
        """Clear the kernel's timer, from any thread. Returns False if no fence owns it."""
        if cls._in_use is None:
            return False
        signal.setitimer(signal.ITIMER_REAL, 0)
        return True

    def _arm(self) -> None:
        """Set the kernel's timer to kill the process shortly after the earliest lease expires, or clear it."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if not self._fences_shut_at or debuggers.was_used.is_set():
            signal.setitimer(signal.ITIMER_REAL, 0)
            return
        self._ensure_alarm_kills()
        left_s = min(self._fences_shut_at.values()) - self._boottime()
        # Two timers race. If the event loop is running, its timer fires first and resets the kernel's. The kernel's
        # delay must be positive even if the lease has expired, because 0 would disarm it.
        signal.setitimer(signal.ITIMER_REAL, max(_NOW_S, left_s + self._after_fences_s))
        self._timer = asyncio.get_running_loop().call_later(max(SHORTEST_TIMER_S, left_s), self._fences_have_shut)

    def _ensure_alarm_kills(self) -> None:
        """Make SIGALRM fatal, or warn that it is not. The application can replace or reset its handler at any time."""
        handler = signal.getsignal(signal.SIGALRM)
        if handler is signal.SIG_DFL:
            pid1.exit_on_sigalrm()
        elif not self._has_reported_handler:
            self._has_reported_handler = True
            self._log.warning(
                "hard fence has no effect, the SIGALRM handler was replaced",
                handler=repr(handler),
                advice='remove that handler, or set hard_fence="off"',
            )

    def _fences_have_shut(self) -> None:
        """Drop the expired leases. The loop is running, so their fences are closed and the kill is not needed."""
        self._timer = None
        now = self._boottime()
        for lease in [lease for lease, at in self._fences_shut_at.items() if at <= now]:
            del self._fences_shut_at[lease]
        self._arm()
