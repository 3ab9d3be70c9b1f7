"""Translates redis-py exceptions and server error replies into StorageErrors.

Start with `translated`. The order of its cases matters: redis-py raises a ConnectionError for a wrong password, and
plain ResponseErrors for server states (BUSY, MISCONF, NOREPLICAS) that differ only in their first word.

Errors inside a script are worded differently: Redis 6.2 adds a prefix, and no version uses NOPERM. `client` normalizes
every reply with `as_outside_of_scripts`.
"""

import re
import ssl
from typing import Final

from redis import exceptions as redis_errors

from dbgrains.backends.redis.client.url import RedisTarget
from dbgrains.errors import (
    StorageAuthError,
    StorageConfigError,
    StorageCorruptError,
    StorageError,
    StorageUnavailableError,
)
from dbgrains.errors.full_database import KEYS_HINT, MEMORY_IS_FULL

FAILURES: Final = (redis_errors.RedisError, OSError, TimeoutError, RuntimeError)
"""Exceptions that redis-py raises. RuntimeError is what uvloop raises for a transport that was just closed."""

_TRANSIENT: Final = (
    redis_errors.TimeoutError,
    redis_errors.ConnectionError,
    redis_errors.ReadOnlyError,
    redis_errors.OutOfMemoryError,
    redis_errors.ClusterDownError,
    redis_errors.MasterDownError,
    redis_errors.TryAgainError,
    TimeoutError,
    OSError,
    RuntimeError,
)

_TRANSIENT_CODES: Final = frozenset(
    ("BUSY", "LOADING", "OOM", "MISCONF", "NOREPLICAS", "READONLY", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN")
)

_TRANSIENT_PREFIXES: Final = (
    "Script killed by user",  # an operator ended it with SCRIPT KILL
    "max number of clients",  # from a cluster node; redis-py recognizes only the standalone wording
    "no upstream host",  # from Envoy in front of Redis, as is the next
    "upstream failure",
)
"""Prefixes of transient errors that have no error code."""

_TRANSIENT_HINTS: Final = (
    (redis_errors.OutOfMemoryError, f"{MEMORY_IS_FULL}; {KEYS_HINT}: "),
    (redis_errors.ReadOnlyError, "it is a read-only replica (READONLY; connect to the primary): "),
    (redis_errors.BusyLoadingError, "it is loading its data (LOADING): "),
    (redis_errors.TryAgainError, "a slot is being moved to another node (TRYAGAIN): "),
)

_RETRY_AFTER_S: Final = 0.25

NO_CONNECTION: Final = (redis_errors.ConnectionError, redis_errors.TimeoutError)

NOTHING_RESPONDS: Final = "nothing answers at"
"""Marks the message of a failed connection attempt."""

_CONNECTING: Final = re.compile(r"^Error -?\d+ connecting to .+?\. (?=.)(.+)$")
"""redis-py's message: error number, address, reason."""

_AUTH: Final = (redis_errors.AuthenticationError, redis_errors.AuthenticationWrongNumberOfArgsError)

_IN_SCRIPT: Final = re.compile(
    r"(?:ERR )?Error running script \(call to \w+\): @\w+: ?\d+: (?:@\w+: \d+: -?)?(.*)", re.DOTALL
)
"""An error of Redis 6.2: where the script stopped, sometimes twice, and then the error of the command."""

_FORBIDDEN_IN_SCRIPT: Final = ("The user executing the script can't", "ACL failure in script")
"""Prefixes that Redis and Valkey use inside scripts instead of NOPERM."""

_UNAVAILABLE_IN_SCRIPT: Final = re.compile(r"command (?:called|is not allowed) from (?:Lua )?script")
"""The server lacks a command, or keeps it from scripts. It does not name the command."""

_KINDS: Final[dict[str, type[redis_errors.ResponseError]]] = {
    "READONLY": redis_errors.ReadOnlyError,
    "OOM": redis_errors.OutOfMemoryError,
}
"""Error classes of redis-py by the first word of the reply, which is then not part of the text."""

_CLUSTER_KINDS: Final[dict[str, type[redis_errors.ResponseError]]] = {
    "ASK": redis_errors.AskError,
    "CLUSTERDOWN": redis_errors.ClusterDownError,
    "CROSSSLOT": redis_errors.ClusterCrossSlotError,
    "MASTERDOWN": redis_errors.MasterDownError,
    "MOVED": redis_errors.MovedError,
    "TRYAGAIN": redis_errors.TryAgainError,
}
"""The error classes that redis-py 5 uses only in its own cluster client. Other connections get a `ResponseError`."""


def translated(error: BaseException, target: RedisTarget, *, needed: str = "") -> StorageError:
    """The StorageError for `error`, which came from the server at `target`.

    `needed` names what to grant when a permission is missing.
    """
    where = str(target)
    text = target.without_secrets(" ".join(str(error).split()) or type(error).__name__)
    if isinstance(error, _AUTH):
        return StorageAuthError(f"redis: {where} refused the user or the password: {text}")
    if isinstance(error, redis_errors.NoPermissionError):
        return StorageConfigError(f"redis: {where} does not permit what is needed: {text}. Grant: {needed}")
    if _untrusted_certificate(error):
        return StorageConfigError(f"redis: the certificate of {where} is not accepted: {text}")
    if isinstance(error, redis_errors.MovedError | redis_errors.AskError | redis_errors.ClusterCrossSlotError):
        return StorageConfigError(f"redis: {where} is one node of a Redis Cluster, expected a single server: {text}")
    if isinstance(error, NO_CONNECTION) and " connecting to " in text:
        reason = _CONNECTING.sub(r"\1", text).rstrip(".")
        unavailable = StorageUnavailableError(
            f"redis: {NOTHING_RESPONDS} {where}: {reason}", retry_after_s=_RETRY_AFTER_S
        )
        unavailable.was_sent = False
        return unavailable
    if isinstance(error, _TRANSIENT) or _first_word(text) in _TRANSIENT_CODES or text.startswith(_TRANSIENT_PREFIXES):
        reason = next((hint for kind, hint in _TRANSIENT_HINTS if isinstance(error, kind)), "")
        unavailable = StorageUnavailableError(
            f"redis: {where} is not usable now: {reason}{text}", retry_after_s=_RETRY_AFTER_S
        )
        # The server rejects these before anything is written.
        unavailable.was_sent = not isinstance(error, redis_errors.TryAgainError | redis_errors.OutOfMemoryError)
        return unavailable
    if _first_word(text) == "WRONGTYPE":
        return StorageCorruptError(f"redis: a key of ours at {where} has the wrong type: {text}")
    if _UNAVAILABLE_IN_SCRIPT.search(text):
        return StorageConfigError(
            f"redis: {where} does not let scripts call a command that dbgrains needs. Usually that is TIME, the clock "
            f"of leases and reminders. Enable it, or use another server: {text}"
        )
    return StorageConfigError(f"redis: {where} sent an unexpected reply: {text}")


def as_outside_of_scripts(error: redis_errors.ResponseError) -> redis_errors.ResponseError:
    """The error that the command would have got outside of a script, with the same class in every redis-py."""
    wrapped = _IN_SCRIPT.match(str(error))
    text = wrapped[1].strip() if wrapped is not None else str(error)
    if text.startswith(_FORBIDDEN_IN_SCRIPT):
        return redis_errors.NoPermissionError(text)
    word, _, rest = text.partition(" ")
    if wrapped is None:
        return _CLUSTER_KINDS[word](rest) if word in _CLUSTER_KINDS else error
    kind = _KINDS.get(word)
    return kind(rest) if kind is not None else redis_errors.ResponseError(text)


def is_missing_script(error: object) -> bool:
    """True for NOSCRIPT: the server restarted, or its script cache was flushed."""
    return isinstance(error, redis_errors.NoScriptError)


def slot_moves(error: BaseException) -> bool:
    """Return True if a script was rejected, without running, because its slot is migrating."""
    return isinstance(error.__cause__, redis_errors.TryAgainError)


def _first_word(text: str) -> str:
    return text.split(" ", 1)[0]


def _untrusted_certificate(error: BaseException | None) -> bool:
    for _ in range(8):  # redis-py wraps an OSError that wraps the verification error
        if error is None:
            return False
        if isinstance(error, ssl.SSLCertVerificationError):
            return True
        error = error.__cause__ or error.__context__
    return False
