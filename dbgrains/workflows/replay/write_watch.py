"""WriteWatch: reports a synchronous write to a socket or file between a workflow's steps. Each replay repeats it.

Such a write bypasses the workflow's loop, so a profile function observes the calls of C functions. An audit hook could
never be removed, and would miss a request on an open connection. A driver that does its I/O in C is not seen.
"""

import inspect
import io
import os
import socket
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from traceback import walk_stack
from types import BuiltinFunctionType, FrameType
from typing import Final

lazy from dbgrains.logs.log_summary import LogSummary

INPUTS_MAX: Final = 200
"""Outside development, a member watches only this many inputs of each workflow, so that it then runs at full speed."""

EVENTS_MAX: Final = 500_000
"""The calls and returns that are watched after one input. A long computation then continues at full speed."""

_SENDS: Final = frozenset({"send", "sendall", "sendmsg", "sendto"})
_WRITES: Final = frozenset({"write", "writelines"})
_FLUSHES: Final = frozenset({"__exit__", "close", "flush"})
"""`print` and `csv` call `write` from C, so only one of these reveals that they have written."""
_WATCHED: Final = _SENDS | _WRITES | _FLUSHES | {"commit"}

_HARMLESS_PACKAGES: Final = frozenset({
    "asyncio", "dbgrains", "importlib",
    "ddtrace", "logbook", "logfire", "logging", "loguru", "opentelemetry", "sentry_sdk", "structlog", "warnings",
    "_pytest", "bdb", "coverage", "debugpy", "ipdb", "ipykernel", "pdb", "pydevd",
})  # fmt: skip
_HARMLESS_FUNCTIONS: Final = frozenset({"<module>", "gettempdir"})
"""`tempfile.gettempdir` tests a directory by writing to it."""


class WriteWatch:
    """Watches the runs of one workflow on a member."""

    def __init__(self, summary: LogSummary, kind: str, *, is_development: bool) -> None:
        self._summary, self._kind = summary, kind
        self.inputs_left = sys.maxsize if is_development else INPUTS_MAX

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Enclose the handling of one input. A running profiler takes precedence, because a thread has only one."""
        lines: dict[str, int] = {}  # with the `id` of the target: a reference would keep a file from closing
        events_left = EVENTS_MAX

        def on_event(frame: FrameType, event: str, function: BuiltinFunctionType) -> None:
            nonlocal events_left
            events_left -= 1
            if not events_left:
                sys.setprofile(None)
            elif event == "c_call" and getattr(function, "__name__", "") in _WATCHED:
                with suppress(Exception):  # it would be raised in the workflow
                    is_reported = function.__name__ in _FLUSHES and id(function.__self__) in lines.values()
                    if not is_reported and _is_write(function) and (line := _line_in_workflow(frame)):
                        lines[line] = id(function.__self__)

        self.inputs_left -= 1
        if sys.getprofile() is None:
            sys.setprofile(on_event)
        try:
            yield
        finally:
            if sys.getprofile() is on_event:
                sys.setprofile(None)
            for line in lines:
                self._summary.warning_once(
                    "a workflow writes to a socket or file outside a step",
                    {"help": "each replay repeats this write. Move it into a `workflow.step`"},
                    kind=self._kind,
                    line=line,
                )


def _is_write(function: BuiltinFunctionType) -> bool:
    name, target = function.__name__, function.__self__
    if isinstance(target, socket.socket):
        return name in _SENDS
    if isinstance(target, io.IOBase):
        return _is_file(target) and (name in _WRITES or not target.readable())
    return function is os.write or function.__qualname__ in ("_SSLSocket.write", "Connection.commit")  # of sqlite3


def _is_file(stream: object) -> bool:
    """False for a buffer in memory and for the console, even if that is redirected."""
    return _descriptor_of(stream) not in (None, 1, 2, _descriptor_of(sys.stdout), _descriptor_of(sys.stderr))


def _descriptor_of(stream: object) -> int | None:
    """Calls `fileno` only on a real file: it would move a `SpooledTemporaryFile` to the disk."""
    buffer = getattr(stream, "buffer", stream)
    raw = getattr(buffer, "raw", buffer)
    return raw.fileno() if isinstance(raw, io.FileIO) and not raw.closed else None


def _line_in_workflow(innermost: FrameType) -> str | None:
    """The line of the nearest coroutine, where the step belongs. None for an import, a logger or a debugger."""
    for frame, line in walk_stack(innermost):
        code, package = frame.f_code, str(frame.f_globals.get("__name__")).partition(".")[0]
        if package in _HARMLESS_PACKAGES or code.co_name in _HARMLESS_FUNCTIONS:
            return None
        if code.co_flags & (inspect.CO_COROUTINE | inspect.CO_ASYNC_GENERATOR):
            return f"{code.co_filename}:{line}"
    return None
