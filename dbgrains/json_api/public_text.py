"""Public texts: what callers outside of the cluster read when a call has failed.

The text of an error is written for the people who run the cluster: it may hold the address of a database, the id of a
member, or whatever an exception of the grain says. Callers read a text only if it was written for them: that of a
`GrainError` which the grain has raised itself, or what is wrong with their own identity or arguments. For all others
there is a plain sentence, and the log has the rest.

The gateway, the gRPC server and `http_body` go by `public_text`.
"""

from __future__ import annotations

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
    (AccessDeniedError, "you have no right to make this call"),
    (IdentityRefusedError, "there is none of this identity"),
    (OverloadedError, "there is too much to do at the moment; nothing was started"),
    (RequestTimeoutError, "there was no answer in time"),
)


def public_text(error: DbgrainsError) -> str:
    """The text of `error` for a caller outside of the cluster. It can always be encoded."""
    if is_for_callers(error):
        return encodable(str(error))
    if isinstance(error, MessageTooLargeError) and error.outcome is not Outcome.RAN:
        return "the arguments are too large"
    for cls, text in _TEXTS:
        if isinstance(error, cls) and error.outcome is not Outcome.RAN:
            return text
    if error.retryable:
        return "something that this call needs does not answer at the moment"
    return "the call failed"


def encodable(text: str) -> str:
    """`text` with a question mark for each half of an emoji, which UTF-8 has no bytes for."""
    return text.encode("utf-8", "replace").decode()


def is_only_for_the_log(error: DbgrainsError) -> bool:
    """True if the code that answers the caller must log `error`, because no other code does."""
    is_logged = isinstance(error, ActorFailedError | AccessDeniedError)  # where the grain is, and by the access policy
    return not is_logged and not is_for_callers(error)


def is_for_callers(error: DbgrainsError) -> bool:
    """True if the text of `error` was written for its caller."""
    if isinstance(error, GrainError):
        # For another exception of its method, a grain puts the name of the method and the type before the text.
        return error.code != GrainError.code or str(error) == error.text
    return isinstance(error, ArgumentsError | InvalidIdentityError)
