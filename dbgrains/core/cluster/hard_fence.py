"""HardFence: has the kernel kill the process if its event loop cannot suspend grains before their lease expires."""

import asyncio
import signal
from collections.abc import Callable
from typing import ClassVar, Final

from dbgrains.config import LeaseConfig
from dbgrains.core.cluster import debuggers
from dbgrains.errors import ConfigError
from dbgrains.logs.logger import Logger
from dbgrains.process import pid1
from dbgrains.util.clock import SHORTEST_TIMER_S

LEAD_S: Final = 0.5
"""The time between the kernel's kill and the expiry of the lease in the database."""

_NOW_S: Final = 0.001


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
