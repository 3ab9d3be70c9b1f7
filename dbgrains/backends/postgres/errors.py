"""Translates the exceptions of asyncpg into dbgrains errors, and classifies them. Start with `translate`."""

from socket import gaierror
from ssl import SSLCertVerificationError
from typing import Final

lazy from asyncpg.exceptions import (
    FeatureNotSupportedError,
    ProgramLimitExceededError,
    ProtocolViolationError,
    TargetServerAttributeNotMatched,
)

from dbgrains.backends.postgres.search_path import PATH_ADVICE
from dbgrains.errors import (
    DbgrainsError,
    StateError,
    StorageAuthError,
    StorageConfigError,
    StorageUnavailableError,
)
from dbgrains.errors.full_database import DISK_IS_FULL, KEYS_HINT

_TRANSIENT: Final = ("08", "25", "40", "53", "55", "57", "58", "XX")
"""SQLSTATE classes of transient errors (PostgreSQL, Appendix A): connections, resources and restarts."""

_ROLLBACK_CLASS: Final = "40"

_COMPLETION_UNKNOWN: Final = "40003"

_LOCK_TIMEOUT: Final = "55P03"

_DISK_FULL: Final = "53100"
"""The transaction was rolled back. If the write-ahead log is full, the server stops, and the connection is lost."""

_SHARED_MEMORY: Final = "/PostgreSQL."
"""Starts the name of a shared memory segment, in any language. A query that exceeds /dev/shm also gets `_DISK_FULL`."""

_READ_ONLY: Final = "25006"


def translate(error: Exception, name: str) -> DbgrainsError | None:
    """The error to raise for the pool `name`. None if `error` is not one of the driver or the network."""
    import asyncpg  # an optional dependency, which few programs need

    match error:
        case asyncpg.InvalidAuthorizationSpecificationError() | asyncpg.InvalidPasswordError():
            return StorageAuthError(f"postgres: {name} was refused: {error}")
        case asyncpg.InvalidSQLStatementNameError() | asyncpg.DuplicatePreparedStatementError():
            return StorageConfigError(
                f"postgres: {name} reaches another server connection with each transaction, as behind PgBouncer: "
                f"pass statement_cache_size=0 to PostgresStateStore; {error}"
            )
        case asyncpg.InvalidCatalogNameError() | asyncpg.SyntaxOrAccessError() | asyncpg.ClientConfigurationError():
            return StorageConfigError(f"postgres: {name} cannot be used as configured: {error}")
        case asyncpg.InFailedSQLTransactionError():
            return StateError(
                f"postgres: {name}: an earlier statement of this step has failed, so nothing of it is written. "
                "Put a statement that may fail into a block of its own: async with connection.transaction()"
            )
        case asyncpg.PostgresError() | asyncpg.InterfaceError() | asyncpg.InternalClientError() | OSError():
            text = f"postgres: {name}: {_hint_for(error)}{type(error).__name__}: {str(error) or 'no answer in time'}"
            state = getattr(error, "sqlstate", None)
            if state is not None and not state.startswith(_TRANSIENT):
                return StateError(f"{text}; nothing written")
            unavailable = StorageUnavailableError(text)
            unavailable.was_sent = False  # nothing is written before a transaction commits
            return unavailable
        case _:
            return None


def is_read_only(error: BaseException) -> bool:
    """True for the driver's error."""
    return getattr(error, "sqlstate", None) == _READ_ONLY


def is_refused_parameter(error: BaseException) -> bool:
    """True for the errors with which RDS Proxy and PgBouncer reject a startup parameter."""
    return isinstance(error, FeatureNotSupportedError) or (
        isinstance(error, ProtocolViolationError) and "startup parameter" in str(error)
    )


def may_be_committed(error: StorageUnavailableError) -> bool:
    """Return True if a failed COMMIT has an unknown outcome, because the server did not report a rollback."""
    state = getattr(error.__cause__, "sqlstate", None) or ""
    return not state.startswith((_ROLLBACK_CLASS, _LOCK_TIMEOUT, _DISK_FULL)) or state == _COMPLETION_UNKNOWN


def is_lock_timeout(error: StorageUnavailableError) -> bool:
    return getattr(error.__cause__, "sqlstate", None) == _LOCK_TIMEOUT


def is_disk_full(error: BaseException) -> bool:
    """True for the driver's error."""
    return getattr(error, "sqlstate", None) == _DISK_FULL and _SHARED_MEMORY not in str(error)


def _hint_for(error: BaseException) -> str:
    """Return a hint to prefix to the error message, or '' if there is none."""
    if is_disk_full(error):
        return f"{DISK_IS_FULL}; {KEYS_HINT}: "
    if isinstance(error, ProgramLimitExceededError) and "dbgrains_" in str(error):  # it names one of our indexes
        return (
            "the identity is too long, alone or with a map key or indexed value; shorten it. An index entry holds "
            "about 2,600 bytes, and the identity is percent-encoded, which triples non-ASCII text: "
        )
    if is_refused_parameter(error) and "search_path" in str(error):
        return f"a proxy or pooler rejects search_path; {PATH_ADVICE}: "
    if isinstance(error, TargetServerAttributeNotMatched):
        return "no server there accepts writes, as during a fail-over, or when a hosted plan's disk is full: "
    if isinstance(error, SSLCertVerificationError):
        return "the server's certificate was not accepted; check the host name, or name its CA with sslrootcert=PATH: "
    if isinstance(error, ConnectionRefusedError | FileNotFoundError | gaierror):
        return "nothing answers there, start PostgreSQL or correct the address: "
    return ""
