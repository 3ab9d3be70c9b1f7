"""Tells an exception that user code has raised from one that is meant to end the process or close a coroutine."""

from dbgrains.errors.tracebacks import comes_from_a_raise, comes_from_a_signal_handler, frame_count


def is_failure(error: BaseException) -> bool:
    """True if `error` is a failure of the code that raised it, and should only affect that code's caller.

    That includes a SystemExit from `argparse`, and the CancelledError of another task that the code has awaited. It
    excludes a KeyboardInterrupt or SystemExit caused by a signal, and the GeneratorExit that closes the current
    coroutine.
    """
    if isinstance(error, KeyboardInterrupt):
        return comes_from_a_raise(error) and not comes_from_a_signal_handler(error)
    if isinstance(error, SystemExit):
        return not comes_from_a_signal_handler(error)
    if isinstance(error, GeneratorExit):
        # To close a coroutine, Python raises a new GeneratorExit in it. The traceback of that has only one frame.
        return frame_count(error) > 1 or comes_from_a_raise(error)
    return True


def is_exit_by_signal(error: BaseException) -> bool:
    """True if `error` comes from a signal that should end the process."""
    return isinstance(error, KeyboardInterrupt | SystemExit) and not is_failure(error)
