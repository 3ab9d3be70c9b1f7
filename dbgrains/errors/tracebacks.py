"""Reads from a traceback where and how its exception was raised.

During a database outage, thousands of calls fail on the same line. Looking up the source of a frame takes about 0.1 ms,
so formatted frames are cached.
"""

import dis
import signal
import traceback
from collections.abc import Container, Mapping
from traceback import walk_tb
from types import CodeType, TracebackType
from typing import Final

from dbgrains.util.can_wait import function_behind
from dbgrains.util.stacks import module_of
from dbgrains.util.visible_text import escape_surrogates

_RAISE: Final = dis.opmap["RAISE_VARARGS"]

FRAME_CACHE_MAX = 2_000
"""The size of the frame cache."""

_frames: Final[dict[tuple[int, int], tuple[CodeType, str]]] = {}
"""Formatted frames by code ID and instruction. Each entry holds its code object, so that the ID is not reused."""


def comes_from_a_signal_handler(error: BaseException) -> bool:
    """True if a Python signal handler has raised `error` inside the code that it interrupted.

    A handler that replaces itself with `signal.signal` before it raises is not recognized.
    """
    handlers = [handler for handler in map(signal.getsignal, signal.valid_signals()) if callable(handler)]
    codes = [function.__code__ for function in map(function_behind, handlers) if function is not None]
    return any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__))


def comes_from_a_raise(error: BaseException) -> bool:
    """True if a `raise` statement has raised `error`, as opposed to the interpreter."""
    traceback = error.__traceback__
    innermost = None
    while traceback is not None:
        innermost, traceback = traceback, traceback.tb_next
    return innermost is None or innermost.tb_frame.f_code.co_code[innermost.tb_lasti] == _RAISE


def format_frame(frame: TracebackType) -> str:
    """Format the file, line, function and source of one traceback entry."""
    code = frame.tb_frame.f_code
    key = id(code), frame.tb_lasti
    if (known := _frames.get(key)) is not None:
        return known[1]
    text = escape_surrogates("".join(traceback.format_tb(frame, limit=1)))
    if len(_frames) >= FRAME_CACHE_MAX:
        _frames.clear()
    _frames[key] = code, text
    return text


def frame_count(error: BaseException) -> int:
    return len({frame for frame, _ in walk_tb(error.__traceback__)})


def application_lines(error: BaseException) -> frozenset[tuple[str, int]]:
    """The files and lines outside dbgrains that `error` has passed through."""
    return frozenset(
        (frame.f_code.co_filename, line)
        for frame, line in walk_tb(error.__traceback__)
        if not module_of(frame).startswith("dbgrains.")
    )


def locals_in_package(error: BaseException, package: str) -> list[Mapping[str, object]]:
    """The local variables of each function of `package` that `error` has passed through."""
    frames = (frame for frame, _ in walk_tb(error.__traceback__))
    return [frame.f_locals for frame in frames if frame.f_globals.get("__package__") == package]


def traceback_after(error: BaseException, packages: Container[str]) -> TracebackType | None:
    """The traceback from its first frame outside these top-level packages. None if it has no such frame."""
    entry = error.__traceback__
    while entry is not None and module_of(entry.tb_frame).partition(".")[0] in packages:
        entry = entry.tb_next
    return entry
