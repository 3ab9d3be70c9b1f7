"""The error for credentials that a database has accepted at startup, and rejects later."""

from dbgrains.errors import StorageAuthError, StorageUnavailableError


class _RefusedLoginError(StorageUnavailableError, StorageAuthError):
    """An outage, such as during a password rotation. Code that catches ConfigError must let it pass first."""


# Callers, topics and older members recognize an outage by the name of its class.
_RefusedLoginError.__name__ = StorageUnavailableError.__name__


def refused_login(text: str) -> StorageUnavailableError:
    """Return an error that handlers of StorageUnavailableError and of StorageAuthError both catch."""
    error = _RefusedLoginError(text)
    error.was_sent = False
    return error
