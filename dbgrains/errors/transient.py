"""Tells which errors are outages, and whether a restart can help after an error at startup.

Some outages raise a ConfigError, and applications catch that class. Only their exit code sets them apart.
"""

import socket
from typing import Final

from dbgrains.errors import ConfigError, FencedError, StateConflictError, StateFencedError, StorageUnavailableError

OUTAGES: Final = (StorageUnavailableError, StateFencedError, StateConflictError, FencedError)
"""Errors in a method that its code has not caused: the database is down, or the activation is outdated."""


def is_transient(error: Exception) -> bool:
    """True if a database, the name resolver or the source of a password was unavailable."""
    if isinstance(error, StorageUnavailableError):
        return True
    return isinstance(error, ConfigError) and (error._is_transient or _is_network_outage(error.__cause__))


def _is_network_outage(cause: BaseException | None) -> bool:
    if type(cause) is OSError:  # `socket.create_server` wraps the resolver's error
        cause = cause.__context__
    return isinstance(cause, TimeoutError) or (isinstance(cause, socket.gaierror) and cause.errno == socket.EAI_AGAIN)
