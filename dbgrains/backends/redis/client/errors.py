"""Translate the exceptions of redis-py and the error replies of servers into StorageErrors.

No other module knows redis-py's exceptions, or how servers word their errors. Start reading with `translated`. The
order of its cases matters, because of two habits of redis-py: a wrong password is a ConnectionError, and several states
of a server (BUSY, MISCONF, NOREPLICAS) are plain ResponseErrors that only their first word tells apart.

A command that fails inside of a script gets another text than outside: Redis 6.2 puts words about the script before the
error, and no release says NOPERM there. `as_outside_of_scripts` undoes that. `client` calls it for every reply, so that
no other code needs to know.
"""

from __future__ import annotations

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

FAILURES: Final = (redis_errors.RedisError, OSError, TimeoutError, RuntimeError)
"""Exceptions that redis-py raises. RuntimeError is what uvloop raises for a transport that was just closed."""

_AWAY: Final = (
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

_AWAY_WORDS: Final = frozenset(
    ("BUSY", "LOADING", "OOM", "MISCONF", "NOREPLICAS", "READONLY", "CLUSTERDOWN", "MASTERDOWN", "TRYAGAIN")
)

_AWAY_TEXTS: Final = (
    "Script killed by user",  # an operator ended it with SCRIPT KILL
    "max number of clients",  # of a node of a cluster; redis-py knows how a single server says it
    "no upstream host",  # from Envoy in front of Redis, as is the next
    "upstream failure",
)
"""Beginnings of errors that have no word of their own."""

_AWAY_HINTS: Final = (
    (redis_errors.OutOfMemoryError, "its memory is full (OOM; raise maxmemory or free some): "),
    (redis_errors.ReadOnlyError, "it is a read-only replica (READONLY; connect to the primary): "),
    (redis_errors.BusyLoadingError, "it is loading its data (LOADING): "),
    (redis_errors.TryAgainError, "a slot is being moved to another node (TRYAGAIN): "),
)

NO_CONNECTION: Final = (redis_errors.ConnectionError, redis_errors.TimeoutError)

NOTHING_ANSWERS: Final = "nothing answers at"
"""Words of an error for a server to which no connection could be made."""

_CONNECTING: Final = re.compile(r"^Error -?\d+ connecting to .+?\. (?=.)(.+)$")
"""Text of redis-py: the number of the error, the address once more, and then the reason."""

_AUTH: Final = (redis_errors.AuthenticationError, redis_errors.AuthenticationWrongNumberOfArgsError)

_IN_SCRIPT: Final = re.compile(
    r"(?:ERR )?Error running script \(call to \w+\): @\w+: ?\d+: (?:@\w+: \d+: -?)?(.*)", re.DOTALL
)
"""An error of Redis 6.2: where the script stopped, sometimes twice, and then the error of the command."""

_FORBIDDEN_IN_SCRIPT: Final = ("The user executing the script can't", "ACL failure in script")
"""Beginnings of the texts that Redis and Valkey use inside of scripts instead of NOPERM."""

_KINDS: Final[dict[str, type[redis_errors.ResponseError]]] = {
    "READONLY": redis_errors.ReadOnlyError,
    "OOM": redis_errors.OutOfMemoryError,
}
"""Error classes of redis-py by the first word of the reply, which is then not part of the text."""


def translated(
    error: BaseException, target: RedisTarget, *, needed: str = "", retry_after_s: float = 0.25
) -> StorageError:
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
        away = StorageUnavailableError(f"redis: {NOTHING_ANSWERS} {where}: {reason}", retry_after_s=retry_after_s)
        away.was_sent = False
        return away
    if isinstance(error, _AWAY) or _first_word(text) in _AWAY_WORDS or text.startswith(_AWAY_TEXTS):
        reason = next((hint for kind, hint in _AWAY_HINTS if isinstance(error, kind)), "")
        away = StorageUnavailableError(f"redis: {where} is not usable now: {reason}{text}", retry_after_s=retry_after_s)
        away.was_sent = not isinstance(error, redis_errors.TryAgainError)  # refused before anything is run
        return away
    if _first_word(text) == "WRONGTYPE":
        return StorageCorruptError(f"redis: a key of ours at {where} has another type than it must have: {text}")
    return StorageConfigError(f"redis: {where} gave an answer that was not expected: {text}")


def as_outside_of_scripts(error: redis_errors.ResponseError) -> redis_errors.ResponseError:
    """The error that the command would have got outside of a script."""
    wrapped = _IN_SCRIPT.match(str(error))
    text = wrapped[1].strip() if wrapped is not None else str(error)
    if text.startswith(_FORBIDDEN_IN_SCRIPT):
        return redis_errors.NoPermissionError(text)
    if wrapped is None:
        return error
    word, _, rest = text.partition(" ")
    kind = _KINDS.get(word)
    return kind(rest) if kind is not None else redis_errors.ResponseError(text)


def is_missing_script(error: object) -> bool:
    """True if the server doesn't know the script by its hash: it restarted, or its script cache was flushed."""
    return isinstance(error, redis_errors.NoScriptError)


def slot_moves(error: BaseException) -> bool:
    """True if a script was refused, and has not run, because its slot is being moved: its keys lie on two nodes."""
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
