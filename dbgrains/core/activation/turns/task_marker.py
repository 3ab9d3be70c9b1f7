"""Makes the tasks and callbacks that a call starts recognizable, because it may pass them parts of a state value.

They inherit the call's marker with its context. If the marker is freed when the call ends, it has started none, and
nothing has to search the event loop for them.
"""

from contextvars import ContextVar
from typing import Final


class TaskMarker:
    """Stays alive as long as a task or a callback has inherited it."""


TASK_MARKER: Final = ContextVar[TaskMarker | None]("dbgrains_task_marker", default=None)


def mark_tasks() -> TaskMarker:
    """Return the marker of the running code, which gets one if it has none."""
    if (marker := TASK_MARKER.get()) is None:
        TASK_MARKER.set(marker := TaskMarker())
    return marker


class Unmarked:
    """A block whose tasks and timers are dbgrains' own, and so hold no part of a value."""

    __slots__ = ("_marker",)

    def __enter__(self) -> None:
        self._marker = TASK_MARKER.get()
        if self._marker is not None:
            TASK_MARKER.set(None)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if self._marker is not None and kind is not GeneratorExit:  # the garbage collector runs in any context
            TASK_MARKER.set(self._marker)
