"""Watchdog: reports the turn that blocks the event loop, in the log and as an event. It notices debuggers too."""

import asyncio
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final, TypeGuard

from dbgrains.core.activation.activation import GrainCell
from dbgrains.core.cluster import debuggers
from dbgrains.core.cluster.garbage_collection.rules import is_caused_by_collection
from dbgrains.core.cluster.garbage_collection.throttle import throttle
from dbgrains.core.cluster.hard_fence import HardFence
from dbgrains.logs.logger import get_logger
from dbgrains.util.stacks import ThreadStack

MARK_INTERVAL_S: Final = 0.1

DEBUGGER_CHECK_S: Final = 0.5
"""How often the watchdog checks whether a debugger has stopped a blocked loop."""

FRAMES_MAX: Final = 25

log = get_logger(__name__)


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
