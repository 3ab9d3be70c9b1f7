"""Maps dbgrains errors to the status, headers and body of an HTTP response."""

import json
import math
from http import HTTPStatus
from typing import Any, Final

from dbgrains.errors import (
    AccessDeniedError,
    ActorFailedError,
    ClusterNotRunningError,
    ClusterStateError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    InvalidIdentityError,
    MessageTooLargeError,
    NoMemberForKindError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    StorageUnavailableError,
    UnreachableError,
)
from dbgrains.json_api.method import ArgumentsError, to_json
from dbgrains.json_api.public_text import encodable, is_for_callers, public_text


def http_status(error: DbgrainsError) -> int:
    """Return the HTTP status for `error`. 503 means that a retry may succeed.

    A `GrainError` with a custom code maps to 422, because the client can fix the request. The code `not_implemented`
    maps to 501. If the method failed because a database or another grain was unavailable or timed out, the status is
    that of the underlying error.
    """
    if isinstance(error, GrainError) and error.code != GrainError.code:
        return HTTPStatus.NOT_IMPLEMENTED if error.code == "not_implemented" else HTTPStatus.UNPROCESSABLE_ENTITY
    if isinstance(error, ActorFailedError):
        cause_class = error.raised  # None unless the method failed with a dbgrains error
        outcome = (
            Outcome.MAY_HAVE_RUN
            if error.outcome is Outcome.MAY_HAVE_RUN or cause_class is None
            else cause_class.outcome
        )
        status = HTTPStatus.INTERNAL_SERVER_ERROR if cause_class is None else _status_of(cause_class, outcome)
        # Only an outage or a timeout keeps its status. An invalid request that the method made is not the client's
        # fault.
        status = status if status in _TRANSIENT else HTTPStatus.INTERNAL_SERVER_ERROR
    elif isinstance(error, ClusterStateError) and error.retryable:  # as while an index is being built
        status = HTTPStatus.SERVICE_UNAVAILABLE
    else:
        status = _status_of(type(error), error.outcome)
    if status is HTTPStatus.SERVICE_UNAVAILABLE and error.outcome is Outcome.RAN and not error.retryable:
        return HTTPStatus.INTERNAL_SERVER_ERROR  # the call had partial effects, and proxies retry a 503
    return status


def http_headers(error: DbgrainsError) -> dict[str, str]:
    """Return the response headers for `error`: `Retry-After`, in whole seconds, if the error is retryable."""
    if not error.retryable:
        return {}
    wait_s: float = getattr(error, "retry_after_s", 0.0)
    return {"Retry-After": str(max(1, math.ceil(wait_s)))}


def http_body(error: DbgrainsError) -> dict[str, Any]:
    """Return a JSON-compatible response body for `error`: a message that is safe for clients, and the call's outcome.

    A `GrainError` that the grain raised itself is reported with its message, `code` and `details`. Errors in the
    client's identity or arguments are reported too. Other messages are withheld, because they may contain addresses or
    secrets.
    """
    body: dict[str, Any] = {"error": public_text(error), "outcome": error.outcome.name}
    if isinstance(error, GrainError):
        details = error.details if is_for_callers(error) else {}
        body |= {"code": encodable(error.code), "details": json.loads(to_json(details))}
    if isinstance(error, ArgumentsError):
        body["path"] = error.path
    return body


def _status_of(cls: type[DbgrainsError], outcome: Outcome) -> HTTPStatus:
    if issubclass(cls, MessageTooLargeError) and outcome is Outcome.RAN:
        return HTTPStatus.INTERNAL_SERVER_ERROR  # the response was too large, not the request
    for kinds, status in _STATUS:
        if issubclass(cls, kinds):
            return status
    if cls.retryable and outcome is Outcome.NOT_STARTED:
        return HTTPStatus.SERVICE_UNAVAILABLE
    return HTTPStatus.INTERNAL_SERVER_ERROR


_STATUS: Final[tuple[tuple[tuple[type[DbgrainsError], ...], HTTPStatus], ...]] = (
    ((InvalidIdentityError,), HTTPStatus.BAD_REQUEST),
    ((IdentityRefusedError,), HTTPStatus.NOT_FOUND),
    ((AccessDeniedError,), HTTPStatus.FORBIDDEN),
    ((MessageTooLargeError,), HTTPStatus.REQUEST_ENTITY_TOO_LARGE),
    ((OverloadedError,), HTTPStatus.SERVICE_UNAVAILABLE),  # even if it is also a timeout: the call never started
    ((RequestTimeoutError,), HTTPStatus.GATEWAY_TIMEOUT),
    (
        (
            UnreachableError,
            NoMemberForKindError,
            StorageUnavailableError,
            ClusterNotRunningError,
        ),
        HTTPStatus.SERVICE_UNAVAILABLE,
    ),
)

_TRANSIENT: Final = (HTTPStatus.GATEWAY_TIMEOUT, HTTPStatus.SERVICE_UNAVAILABLE)
"""Statuses of transient failures."""
