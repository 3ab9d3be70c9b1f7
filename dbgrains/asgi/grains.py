"""Grains as parameters of endpoints, and their errors as answers of a web service."""

from __future__ import annotations

import inspect
import json
import math
from collections.abc import Callable
from http import HTTPStatus
from typing import Any, Final, TypeVar

from dbgrains.api.generated import ServiceClient
from dbgrains.api.grain import Grain
from dbgrains.asgi.lifespan import cluster_of
from dbgrains.errors import (
    AccessDeniedError,
    ActorFailedError,
    ClusterNotRunningError,
    ConfigError,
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
from dbgrains.grains.reference import contract_of
from dbgrains.json_api.method import ArgumentsError, to_json
from dbgrains.json_api.public_text import encodable, is_for_callers, public_text

G = TypeVar("G", bound=Grain | ServiceClient)


def grain(cls: type[G], parameter: str, *, timeout: float | None = None) -> Callable[..., G]:
    """A FastAPI dependency: the grain of `cls` whose identity is the path (or query) parameter of this name.

    `cls` is a grain class, or the client class that was generated from a .proto.
    Nothing is called, or activated, before the endpoint calls a method; `timeout` is for each call, in seconds.
    """
    from starlette.requests import HTTPConnection

    given: Any = cls
    if not (isinstance(given, type) and issubclass(given, ServiceClient)):
        contract_of(given)
    if not str(parameter).isidentifier():
        raise ConfigError(f"grain({cls.__name__}, ...): got {parameter!r}; expected the name of a path parameter")

    def dependency(**found: Any) -> G:
        cluster, identity = cluster_of(found["connection"].scope), found[parameter]
        if issubclass(cls, ServiceClient):
            return cls(cluster, identity, timeout=timeout)
        return cluster.grain(cls, identity, timeout=timeout)

    # FastAPI reads what a dependency wants from its signature: the connection, and a parameter named by the caller.
    kind = inspect.Parameter.KEYWORD_ONLY
    dependency.__signature__ = inspect.Signature(  # type: ignore[attr-defined]
        [
            inspect.Parameter("connection", kind, annotation=HTTPConnection),
            inspect.Parameter(parameter, kind, annotation=str),
        ]
    )
    return dependency


def http_status(error: DbgrainsError) -> int:
    """The HTTP status for a request that failed with `error`; 503 says that trying again may help.

    An error that a grain's method raised with a code of its own is 422: the client can mend that. If the method failed
    because something did not answer (a database, another grain), the status is that of a direct call.
    """
    if isinstance(error, GrainError) and error.code != GrainError.code:
        return HTTPStatus.NOT_IMPLEMENTED if error.code == "not_implemented" else HTTPStatus.UNPROCESSABLE_ENTITY
    if isinstance(error, ActorFailedError):
        raised = error.raised
        outcome = Outcome.MAY_HAVE_RUN if error.outcome is Outcome.MAY_HAVE_RUN or raised is None else raised.outcome
        status = HTTPStatus.INTERNAL_SERVER_ERROR if raised is None else _status_of(raised, outcome)
        status = status if status in _PASSING else HTTPStatus.INTERNAL_SERVER_ERROR
    else:
        status = _status_of(type(error), error.outcome)
    if status is HTTPStatus.SERVICE_UNAVAILABLE and error.outcome is Outcome.RAN and not error.retryable:
        return HTTPStatus.INTERNAL_SERVER_ERROR  # the grain has done a part of its work, and proxies repeat a 503
    return status


def http_headers(error: DbgrainsError) -> dict[str, str]:
    """The headers for such an answer: `Retry-After`, in whole seconds, where trying again may help."""
    if not error.retryable:
        return {}
    wait_s: float = getattr(error, "retry_after_s", 0.0)
    return {"Retry-After": str(max(1, math.ceil(wait_s)))}


def http_body(error: DbgrainsError) -> dict[str, Any]:
    """The answer's body, for `JSONResponse`: what the client may read of `error`, and whether the call has run.

    A `GrainError` that the grain has raised itself is told with its text, `code` and `details`, and so is what is wrong
    with the client's own identity or arguments. Other texts are for the log: they may name addresses and secrets.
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
        return HTTPStatus.INTERNAL_SERVER_ERROR  # the answer was too large, not the request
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
    ((OverloadedError,), HTTPStatus.SERVICE_UNAVAILABLE),  # also one that is a timeout: it has not started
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

_PASSING: Final = (HTTPStatus.GATEWAY_TIMEOUT, HTTPStatus.SERVICE_UNAVAILABLE)
"""Statuses of troubles that pass by themselves."""
