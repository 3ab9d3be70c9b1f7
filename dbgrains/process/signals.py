"""Intercept signals before any other handler in the process receives them.

Python delivers a signal in two ways. It calls the handler installed with `signal.signal`, and it writes the signal
number to the wakeup descriptor (`signal.set_wakeup_fd`), which event loops read for `add_signal_handler`.
`FirstHandler` intercepts both, so it works with any server. A handler installed later would replace it, so it checks
every `CHECK_INTERVAL_S` and wraps the new handler.

`dedicated_member.py` decides how members react to a signal, and `asgi/shutdown.py` how web servers do.
"""

import asyncio
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from types import FrameType
from typing import ClassVar, Final, TypeGuard

from dbgrains.process import pid1

CHECK_INTERVAL_S: Final = 1.0
"""Interval between checks for a handler that has replaced ours."""

DUPLICATE_WINDOW_S: Final = 2.0
"""How long after a stop request a SIGTERM is a duplicate. uvicorn's parent takes up to 0.5 s to forward one."""

Handler = Callable[[int, FrameType | None], object] | int | None
"""Handler as `signal.getsignal` returns it; signal.SIG_DFL and SIG_IGN are ints."""


class StopRequest:
    """Recognizes the duplicates of the first SIGTERM or SIGINT.

    systemd signals every process of a service, and a parent such as `uv run` also forwards its own signal. Some parents
    forward Ctrl-C as SIGTERM. A SIGINT is never a duplicate, so that a second Ctrl-C takes effect immediately.
    """

    def __init__(self) -> None:
        self._first_at: float | None = None

    def record(self, number: int) -> bool:
        """Record the arrival of a signal. Returns False if it is a duplicate."""
        if self._first_at is None:
            self._first_at = time.monotonic()
            return True
        return number != signal.SIGTERM or time.monotonic() - self._first_at >= DUPLICATE_WINDOW_S


class FirstHandler:
    """Context manager that calls `received` on the event loop for each of these signals, instead of other handlers.

    A duplicate of a `StopRequest` goes to `received_duplicate` instead, and is ignored by default.

    `pass_on` forwards a signal to the other handlers. Like all signal handling, it works only in the main thread.
    """

    _is_passing_on: ClassVar[bool] = False
    """True during any `pass_on`. Its signal may reach another instance, and is not a duplicate there."""

    def __init__(
        self,
        numbers: Iterable[signal.Signals],
        received: Callable[[int], object],
        received_duplicate: Callable[[int], object] = lambda _: None,
    ) -> None:
        self._numbers = tuple(numbers)
        self._received = received
        self._received_duplicate = received_duplicate
        self._request = StopRequest()
        self._loop = asyncio.get_running_loop()
        self.process: Final = os.getpid()
        self._handlers_at_entry: dict[int, Handler] = {}
        self._wakeup: _Wakeup
        self._check_timer: asyncio.TimerHandle | None = None
        self.is_first = False
        """True while signals are intercepted."""

    def __enter__(self) -> FirstHandler:
        self._handlers_at_entry = {number: signal.getsignal(number) for number in self._numbers}
        self._wakeup = _Wakeup(self._loop, self._numbers)
        self._check_handlers()
        return self

    def __exit__(self, *exception: object) -> None:
        if self._check_timer is not None:
            self._check_timer.cancel()
        self._restore()
        self._wakeup.close()

    def is_handled(self, number: int) -> bool:
        """True if another handler is installed for the signal. Without one, forwarding it kills the process."""
        return callable(self._previous(number))

    def is_replaced(self, number: int) -> bool:
        """True if a handler was installed after this context was entered."""
        return self._previous(number) is not self._handlers_at_entry[number]

    def pass_on(self, number: int) -> None:
        """Re-raise the signal for the other handlers."""
        self._restore()
        FirstHandler._is_passing_on = True
        try:
            signal.raise_signal(number)
        finally:
            FirstHandler._is_passing_on = False
            self._install()

    def notify(self, number: int) -> None:
        """Schedule `received`. Runs in a signal handler, which can interrupt any code."""
        # Decide now: a busy event loop may run the callback after the window for duplicates.
        is_new = self._request.record(number) or FirstHandler._is_passing_on
        self._loop.call_soon_threadsafe(self._received if is_new else self._received_duplicate, number)

    def _previous(self, number: int) -> Handler:
        handler = signal.getsignal(number)
        return handler.previous if self._is_ours(handler) else handler

    def _is_ours(self, handler: Handler) -> TypeGuard[_Interceptor]:
        return isinstance(handler, _Interceptor) and handler.owner is self

    def _check_handlers(self) -> None:
        self._install()
        self._check_timer = self._loop.call_later(CHECK_INTERVAL_S, self._check_handlers)

    def _install(self) -> None:
        for number in self._numbers:
            handler = signal.getsignal(number)
            if handler is None:
                continue  # installed outside Python, so it could not be restored
            if not self._is_ours(handler):
                signal.signal(number, _Interceptor(self, handler))
        self._wakeup.install()
        self.is_first = True

    def _restore(self) -> None:
        self.is_first = False
        self._wakeup.restore()
        for number in self._numbers:
            handler = signal.getsignal(number)
            if self._is_ours(handler):
                signal.signal(number, handler.previous)


class _Interceptor:
    """Signal handler that wraps another one. If a later handler chains to this one, the call reaches the wrapped
    handler.
    """

    def __init__(self, owner: FirstHandler, previous: Callable[[int, FrameType | None], object] | int) -> None:
        self.owner = owner
        self.previous = previous

    def __call__(self, number: int, frame: FrameType | None) -> None:
        is_forked = os.getpid() != self.owner.process
        if self.owner.is_first and not is_forked:
            self.owner.notify(number)
        elif callable(self.previous) and self.previous is not pid1.default_action:
            self.previous(number, frame)
        elif is_forked:
            # A forked child inherits the handlers but not the event loop, so apply the default action.
            signal.signal(number, self.previous)
            signal.raise_signal(number)


class _Wakeup:
    """Replaces the signal wakeup descriptor. Signals that are not intercepted are forwarded to the previous one."""

    def __init__(self, loop: asyncio.AbstractEventLoop, numbers: Iterable[int]) -> None:
        self._loop = loop
        self._intercepted = frozenset(numbers)
        self._write_end, self._read_end = socket.socketpair()
        self._write_end.setblocking(False)
        self._read_end.setblocking(False)
        self._previous = -1
        self._copy = -1
        """Duplicate of the previous descriptor, whose number could be closed and reused before we write to it."""
        if sys.platform != "win32":
            loop.add_reader(self._read_end, self._forward)

    def install(self) -> None:
        if sys.platform == "win32":
            return  # event loops do not handle signals on Windows
        previous = signal.set_wakeup_fd(self._write_end.fileno(), warn_on_full_buffer=False)
        if previous != self._write_end.fileno():
            self._close_copy()
            self._previous = previous
            with suppress(OSError):  # the previous descriptor is closed
                self._copy = os.dup(previous) if previous != -1 else -1

    def restore(self) -> None:
        if sys.platform == "win32":
            return
        # Python can read the wakeup descriptor only by replacing it.
        current = signal.set_wakeup_fd(self._write_end.fileno(), warn_on_full_buffer=False)
        # An event loop installs a new descriptor each time it runs, and closes the previous one.
        is_in_place = current == self._write_end.fileno()
        signal.set_wakeup_fd(self._previous if is_in_place else current, warn_on_full_buffer=False)

    def close(self) -> None:
        if sys.platform != "win32":
            self._loop.remove_reader(self._read_end)
        self._close_copy()
        self._write_end.close()
        self._read_end.close()

    def _close_copy(self) -> None:
        if self._copy != -1:
            os.close(self._copy)
            self._copy = -1

    def _forward(self) -> None:
        with suppress(OSError):
            others = bytes(number for number in self._read_end.recv(4096) if number not in self._intercepted)
            if others and self._copy != -1:
                os.write(self._copy, others)
