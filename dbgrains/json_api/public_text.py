"""The error messages that callers outside the cluster may see.

Most error messages are written for operators, and may contain a database address, a member ID or the text of an
arbitrary exception. An external caller sees a message only if it was written for callers: a `GrainError` that the grain
raised itself, or a problem with the caller's own identity or arguments. Every other error gets a generic message, and
the details go to the log.

The gateway, the gRPC server and `http_body` all use `public_text`.
"""

from typing import Final

from dbgrains.errors import (
    AccessDeniedError,
    ActorFailedError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    InvalidIdentityError,
    MessageTooLargeError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
)
from dbgrains.json_api.method import ArgumentsError

_TEXTS: Final[tuple[tuple[type[DbgrainsError], str], ...]] = (
    (AccessDeniedError, "you do not have permission to make this call"),
    (IdentityRefusedError, "this identity does not exist"),
    (OverloadedError, "the service is overloaded; nothing was started"),
    (RequestTimeoutError, "the call timed out"),
)


def public_text(error: DbgrainsError) -> str:
    """The message of `error` for an external caller. It can always be encoded as UTF-8."""
    if is_for_callers(error):
        return encodable(str(error))
    if isinstance(error, MessageTooLargeError) and error.outcome is not Outcome.RAN:
        return "the arguments are too large"
    for cls, text in _TEXTS:
        if isinstance(error, cls) and error.outcome is not Outcome.RAN:
            return text
    if error.retryable:
        return "the service is temporarily unavailable"
    return "the call failed"


def encodable(text: str) -> str:
    """Replace lone surrogates, which UTF-8 cannot encode, with question marks."""
    return text.encode("utf-8", "replace").decode()


def is_only_for_the_log(error: DbgrainsError) -> bool:
    """True if the code that responds to the caller must log `error`, because nothing else does."""
    is_logged = isinstance(error, ActorFailedError | AccessDeniedError)  # by the grain's member, or by `Access`
    return not is_logged and not is_for_callers(error)


def is_for_callers(error: DbgrainsError) -> bool:
    """True if the message of `error` was written for the caller."""
    if isinstance(error, GrainError):
        # When a grain wraps another exception, it prefixes the message with the method and the exception type.
        return error.code != GrainError.code or str(error) == str(error.text)
    return isinstance(error, ArgumentsError | InvalidIdentityError)
