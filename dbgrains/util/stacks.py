"""Reads the stacks of threads and coroutines, to learn what the application or its framework is doing.

Never use this to recognize a function of dbgrains, which a rename would break. Pass an argument instead.
"""

import sys
import traceback
from collections.abc import Callable, Container, Iterator, Mapping
from types import FrameType
from typing import NamedTuple


class Location(NamedTuple):
    file: str
    line: int
    function: str


def module_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__"))


def _location_of(frame: FrameType) -> Location:
    return Location(frame.f_code.co_filename, frame.f_lineno, frame.f_code.co_qualname)


def _outwards(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


# --- the current thread -------------------------------------------------------------------------------------


def is_called_from(functions: Container[tuple[str, str]]) -> bool:
    """True if one of these functions, each given by its module and name, is on the stack."""
    return any((module_of(frame), frame.f_code.co_name) in functions for frame in _outwards(sys._getframe(1)))


def names_of_caller() -> Mapping[str, object]:
    """The local variables of the code that has called the calling function."""
    return sys._getframe(2).f_locals


def names_around_class() -> dict[str, object]:
    """For `__set_name__`: a copy of the local variables around the `class` statement. Empty at module level."""
    frame = sys._getframe(2)
    while frame.f_back is not None and module_of(frame) == "abc":  # skip `ABCMeta.__new__`
        frame = frame.f_back
    return {} if frame.f_locals is frame.f_globals else dict(frame.f_locals)


# --- other threads ------------------------------------------------------------------------------------------


class ThreadStack:
    """The stack of a thread, which is false if the thread has ended. It keeps the thread's local variables alive."""

    def __init__(self, thread_id: int | None) -> None:
        self._innermost = sys._current_frames().get(thread_id or 0)

    def __bool__(self) -> bool:
        return self._innermost is not None

    def is_in(self, function: Callable[..., object]) -> bool:
        return any(frame.f_code is function.__code__ for frame in _outwards(self._innermost))

    def local_values(self) -> Iterator[object]:
        """The values of all local variables, those of the innermost frame first."""
        for frame in _outwards(self._innermost):
            yield from list(frame.f_locals.values())

    def summary(self, limit: int | None = None) -> traceback.StackSummary:
        """The innermost frames, most recent last."""
        return traceback.extract_stack(self._innermost, limit) if self else traceback.StackSummary()


# --- suspended coroutines -----------------------------------------------------------------------------------


def await_stack(awaited: object) -> Iterator[Location]:
    """Follow a chain of awaits through coroutines (`cr_`), generators (`gi_`) and async generators (`ag_`)."""
    while isinstance(frame := _first_attribute(awaited, "cr_frame", "gi_frame", "ag_frame"), FrameType):
        yield _location_of(frame)
        awaited = _first_attribute(awaited, "cr_await", "gi_yieldfrom", "ag_await")


def _first_attribute(target: object, *names: str) -> object:
    for name in names:
        if value := getattr(target, name, None):
            return value
    return None
