"""Tells an exception that user code has raised from one that is meant to end the process or close a coroutine."""

from __future__ import annotations

import dis
import signal
from traceback import walk_tb
from typing import Final

from dbgrains.util.can_wait import function_behind

_RAISE: Final = dis.opmap["RAISE_VARARGS"]


def is_failure(error: BaseException) -> bool:
    """True if `error` is a failure of the code that raised it, and should only affect that code's caller.

    That includes a SystemExit from `argparse`, and the CancelledError of another task that the code has awaited. It
    excludes a KeyboardInterrupt or SystemExit caused by a signal, and the GeneratorExit that closes the current
    coroutine.
    """
    if isinstance(error, KeyboardInterrupt):
        return _comes_from_a_raise(error) and not _comes_from_a_signal_handler(error)
    if isinstance(error, SystemExit):
        return not _comes_from_a_signal_handler(error)
    if isinstance(error, GeneratorExit):
        # To close a coroutine, Python raises a new GeneratorExit in it. The traceback of that has only one frame.
        return len({frame for frame, _ in walk_tb(error.__traceback__)}) > 1 or _comes_from_a_raise(error)
    return True


def is_exit_by_signal(error: BaseException) -> bool:
    """True if `error` comes from a signal that should end the process."""
    return isinstance(error, KeyboardInterrupt | SystemExit) and not is_failure(error)


def _comes_from_a_signal_handler(error: BaseException) -> bool:
    """True if a Python signal handler has raised `error` inside the code that it interrupted.

    A handler that replaces itself with `signal.signal` before it raises is not recognized.
    """
    handlers = [handler for handler in map(signal.getsignal, signal.valid_signals()) if callable(handler)]
    codes = [function.__code__ for function in map(function_behind, handlers) if function is not None]
    return any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__))


def _comes_from_a_raise(error: BaseException) -> bool:
    """True if a `raise` statement has raised `error`, as opposed to the interpreter."""
    traceback = error.__traceback__
    innermost = None
    while traceback is not None:
        innermost, traceback = traceback, traceback.tb_next
    return innermost is None or innermost.tb_frame.f_code.co_code[innermost.tb_lasti] == _RAISE
