"""Entries for `gc.callbacks` that run no Python code in the threads of the host application.

A signal that arrives during a collection is handled in the next Python code of the main thread. If that is a callback
of the collector, the handler's exception is ignored, so a synchronous host would lose Ctrl-C or a worker's time limit.
The callbacks here are therefore composed of built-in functions.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import repeat
from operator import attrgetter, is_
from typing import TYPE_CHECKING, Final

type Callback = Callable[[str, dict[str, int]], object]
"""Gets the phase, which is "start" or "stop", and statistics."""

EVENTS_MAX: Final = 10_000
"""Members read the events ten times a second. If none does, the oldest are dropped."""


class Stopwatch:
    """Adds up the durations of the collections in all threads, while `callback` is installed."""

    def __init__(self) -> None:
        self._events: deque[tuple[str, float]] = deque(maxlen=EVENTS_MAX)
        self._lock = threading.Lock()
        self._total_s = 0.0
        self._started_at: float | None = None
        # `callback(phase, info)` is `getattr(phases, phase, info)`, and reading that property records the event.
        phases = type("Phases", (), {phase: property(self._recorder(phase)) for phase in ("start", "stop")})()
        self.callback: Callback = partial(getattr, phases)

    def _recorder(self, phase: str) -> Callable[[object], object]:
        """A function that ignores its argument, and appends the phase and the current time to the events."""
        events = zip(repeat(phase), iter(time.monotonic, None))
        return partial(next, map(self._events.append, events))

    def total_s(self) -> float:
        """The total so far, including a collection in progress. Any thread may call this."""
        with self._lock:
            while self._events:
                phase, at = self._events.popleft()
                if phase == "stop" and self._started_at is not None:
                    self._total_s += at - self._started_at
                self._started_at = at if phase == "start" else None
            return self._total_s + (0.0 if self._started_at is None else time.monotonic() - self._started_at)


class ThreadCallback(threading.local):
    """Calls the `function` that the collecting thread has set. In other threads it does nothing."""

    function: Callback = is_

    if TYPE_CHECKING:

        def __call__(self, phase: str, info: dict[str, int], /) -> object: ...

    else:
        __call__ = property(attrgetter("function"))
