"""Structured logging. Each module logs events with fields to its own child of the `dbgrains` logger.

Events go to the standard `logging` module. dbgrains configures no handlers, so by default only warnings and errors
appear, on standard error. If the application has configured structlog, events go to its processors instead, and levels
set on `dbgrains` or its children still apply. structlog is slow to import, so dbgrains never imports it first.

Logging never raises, because a faulty handler must not abort a turn or a lease renewal. A failed event is retried with
ASCII-only values, and then written to standard error.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import TYPE_CHECKING, Final, Protocol

if TYPE_CHECKING:
    from structlog.typing import BindableLogger


class LogMethod(Protocol):
    """Logs one event with its fields."""

    def __call__(self, event: str, /, **fields: object) -> None: ...


class Logger:
    """A module's logger, optionally with fields that are added to every event.

    Each level is a property that returns the function to call. Disabled levels are therefore cheap, and the caller's
    frame stays where structlog and `logging` look for the source location.
    """

    __slots__ = ("_fields", "_standard")

    def __init__(self, standard: logging.Logger, fields: Mapping[str, object]) -> None:
        self._standard = standard
        self._fields = fields

    def bind(self, **fields: object) -> Logger:
        """Return a logger whose events have these fields too."""
        return Logger(self._standard, {**self._fields, **fields})

    @property
    def debug(self) -> LogMethod:
        """Log details for debugging dbgrains itself."""
        return self._method(logging.DEBUG)

    @property
    def info(self) -> LogMethod:
        """Log a normal event."""
        return self._method(logging.INFO)

    @property
    def warning(self) -> LogMethod:
        """Log a transient problem, or one that the application should know about."""
        return self._method(logging.WARNING)

    @property
    def error(self) -> LogMethod:
        """Log a problem that needs an engineer's attention."""
        return self._method(logging.ERROR)

    def _method(self, level: int) -> LogMethod:
        if not _is_structlog_configured():
            if not self._standard.isEnabledFor(level):
                return _discard
            return partial(_log_safely, lambda: partial(self._write, level))
        if level < self._level_set():
            return _discard
        return partial(_log_safely, lambda: getattr(self._structured(), _METHODS[level]))

    def _write(self, level: int, event: str, /, **fields: object) -> None:
        """Pass an event to `logging`, which formats the message only if a handler needs it."""
        fields = {**self._fields, **fields}
        if not fields:
            self._standard.log(level, event, stacklevel=3)
            return
        # Put the traceback last, on its own lines.
        parts = [f"\n%({name})s" if name == "stack" else f" {name}=%({name})r" for name in fields]
        text = event + "".join(sorted(parts, key=lambda part: part[0] == "\n"))
        self._standard.log(level, text, fields, extra={"dbgrains": {"event": event, **fields}}, stacklevel=3)

    def _structured(self) -> BindableLogger:
        import structlog

        # Only this factory is known to accept a name. Without one, it would name the logger after this module.
        by_name = isinstance(structlog.get_config()["logger_factory"], structlog.stdlib.LoggerFactory)
        found: BindableLogger = structlog.get_logger(*([self._standard.name] if by_name else []), **self._fields)
        return found.bind()

    def _level_set(self) -> int:
        """The level set on this logger or its nearest ancestor, up to `dbgrains`.

        The root logger is ignored, because it defaults to WARNING and structlog has its own level filter.
        """
        logger: logging.Logger | None = self._standard
        while logger is not None and logger.parent is not None:
            if logger.level:
                return logger.level
            logger = logger.parent
        return logging.NOTSET


def get_logger(module: str) -> Logger:
    """Return the logger of a module: `log = get_logger(__name__)`."""
    return Logger(logging.getLogger(module), {})


def _is_structlog_configured() -> bool:
    if "structlog" not in sys.modules:  # an application that has configured it has imported it
        return False
    import structlog

    return structlog.is_configured()


def _log(find: Callable[[], LogMethod], event: str, /, **fields: object) -> None:
    """Log an event by the method that `find` returns."""
    try:
        find()(event, **fields)
    except Exception as error:  # noqa: BLE001  logging must never raise
        plain = {name: ascii(value) for name, value in fields.items()}
        try:
            find()(event, **plain, not_logged=type(error).__name__)
        except Exception:  # noqa: BLE001
            with suppress(Exception):
                sys.stderr.write(f"dbgrains: an event could not be logged ({error!a}): {event} {plain}\n")


_log_safely: Final = FunctionType(_log.__code__, {**globals(), "__name__": "structlog.dbgrains"})
"""`_log` disguised as a structlog function, because structlog reports the first frame outside itself as the caller."""


def _discard(event: str, /, **fields: object) -> None:
    """Log nothing."""


_METHODS: Final = {
    logging.DEBUG: "debug",
    logging.INFO: "info",
    logging.WARNING: "warning",
    logging.ERROR: "error",
}
