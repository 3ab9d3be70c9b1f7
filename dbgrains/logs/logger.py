"""Structured logging. Each module logs events with fields to its own child of the `dbgrains` logger.

Events go to the standard `logging` module. dbgrains configures no handlers, so by default only warnings and errors
appear, on standard error. If the application has configured structlog, events go to its processors instead, and levels
set on `dbgrains` or its children still apply. structlog is slow to import, so dbgrains never imports it first.

Logging never raises, because a faulty handler must not abort a turn or a lease renewal. A failed event is retried with
ASCII-only values, and then written to standard error.
"""

import logging
import sys
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from types import FunctionType
from typing import Final, Protocol

lazy import structlog
lazy from structlog.typing import BindableLogger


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

    def bug(self, event: str, error: BaseException, /, **fields: object) -> None:
        """Log an error whose record carries the exception, for error trackers. `fields` include `failure_fields`.

        structlog gets only the fields, because its renderers show an exception's local variables by default.
        """
        if not _is_structlog_configured():
            if self._standard.isEnabledFor(logging.ERROR):
                _log_safely(lambda: partial(self._write_bug, self._standard, error), event, **fields)
        elif self._level_set() <= logging.ERROR:
            _log_safely(lambda: partial(self._write_bug, _TRACKERS_ONLY, error), event, **fields)
            self.error(event, **fields)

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
        extra = {"dbgrains": {"event": event, **fields}}
        self._standard.log(level, _template(event, fields), fields, extra=extra, stacklevel=3)

    def _write_bug(self, target: logging.Logger, error: BaseException, event: str, /, **fields: object) -> None:
        fields = {**self._fields, **fields}
        template = _template(event, (name for name in fields if name != "stack"))
        path, line, function, _ = target.findCaller(stacklevel=4)
        exc_info, extra = (type(error), error, error.__traceback__), {"dbgrains": {"event": event, **fields}}
        record = target.makeRecord(
            self._standard.name, logging.ERROR, path, line, template, (fields,), exc_info, function, extra
        )
        # Formatters print this instead of their own traceback, which has no size limit and escapes nothing.
        record.exc_text = str(fields["stack"])
        target.handle(record)

    def _structured(self) -> BindableLogger:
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


def _template(event: str, names: Iterable[str]) -> str:
    """The format string for an event with these fields. The traceback comes last, on its own lines."""
    parts = [f"\n%({name})s" if name == "stack" else f" {name}=%({name})r" for name in names]
    return event + "".join(sorted(parts, key=lambda part: part[0] == "\n"))


def _is_structlog_configured() -> bool:
    if "structlog" not in sys.modules:  # an application that has configured it has imported it
        return False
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
"""`_log` under a module name that structlog skips when it looks for an event's call site.

Catching errors takes a frame between the caller and structlog, and structlog reports the first frame outside itself.
Only the application can make it skip another module (`additional_ignores`), and its `CallsiteParameterAdder` takes no
`stacklevel`. With plain `_log`, every event would appear to come from this file.
"""


def _discard(event: str, /, **fields: object) -> None:
    """Log nothing."""


_TRACKERS_ONLY: Final = logging.Logger("dbgrains")
"""A logger that prints nothing. Sentry still sees its records, because it instruments the class."""
_TRACKERS_ONLY.addHandler(logging.NullHandler())

_METHODS: Final = {
    logging.DEBUG: "debug",
    logging.INFO: "info",
    logging.WARNING: "warning",
    logging.ERROR: "error",
}
