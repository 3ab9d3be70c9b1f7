"""Convert errors to gRPC statuses: a code, a message and machine-readable details.

Many clients retry UNAVAILABLE automatically, so `code_of` uses it only if the grain has done no work.

The details are `google.rpc.ErrorInfo` and `google.rpc.RetryInfo`, which clients in every language can read.
"""

import json
from typing import Any, Final

import grpc
from google.protobuf.any_pb2 import Any as AnyMessage
from google.protobuf.duration_pb2 import Duration
from google.rpc.error_details_pb2 import ErrorInfo, RetryInfo
from google.rpc.status_pb2 import Status

from dbgrains.errors import (
    AccessDeniedError,
    ActorFailedError,
    ClusterNotRunningError,
    ConfigError,
    DbgrainsError,
    GrainError,
    IdentityRefusedError,
    MessageError,
    MessageTooLargeError,
    Outcome,
    OverloadedError,
    RequestTimeoutError,
    StorageUnavailableError,
)
from dbgrains.json_api.public_text import encodable, is_for_callers, public_text

DETAILS: Final = "grpc-status-details-bin"
"""Metadata key from which gRPC clients read error details."""

DOMAIN: Final = "dbgrains"
"""`ErrorInfo` domain of dbgrains errors. Errors raised by a grain use the name of its service."""

TEXT_BYTES_MAX: Final = 1024
"""Clients reject more than 8 KiB of metadata. The message is sent twice, and percent-encoding can triple its size."""

DETAILS_BYTES_MAX: Final = 2048
"""Size limit for the details of a GrainError. Larger details are omitted."""

RETRY_AFTER_S: Final = 1.0
"""The backoff for a retryable error that suggests none, as in the HTTP gateway."""

_OWN_CODES: Final = {
    code.name.lower(): code for code in grpc.StatusCode if code is not grpc.StatusCode.OK
} | {"not_implemented": grpc.StatusCode.UNIMPLEMENTED}  # fmt: skip
"""GrainError codes that name a gRPC status, such as "not_found"."""

_CODES: Final[tuple[tuple[type[DbgrainsError], grpc.StatusCode], ...]] = (
    (ConfigError, grpc.StatusCode.INVALID_ARGUMENT),  # an invalid identity or other request value
    (IdentityRefusedError, grpc.StatusCode.NOT_FOUND),
    (AccessDeniedError, grpc.StatusCode.PERMISSION_DENIED),
    (MessageTooLargeError, grpc.StatusCode.RESOURCE_EXHAUSTED),  # gRPC's own code for this case
    (OverloadedError, grpc.StatusCode.UNAVAILABLE),  # even if it is also a timeout: the call never started
    (RequestTimeoutError, grpc.StatusCode.DEADLINE_EXCEEDED),
    (ClusterNotRunningError, grpc.StatusCode.UNAVAILABLE),
)


def code_of(error: DbgrainsError) -> grpc.StatusCode:
    """Return the status code for a call that failed with `error`.

    Clients commonly retry UNAVAILABLE, so a call that is known to have run never gets it, unless the grain chose it.
    """
    if isinstance(error, GrainError) and error.code != GrainError.code:
        return _OWN_CODES.get(error.code, grpc.StatusCode.FAILED_PRECONDITION)
    if isinstance(error, ActorFailedError):
        may_be_transient = error.retryable or error.outcome is Outcome.MAY_HAVE_RUN
        return grpc.StatusCode.ABORTED if may_be_transient else grpc.StatusCode.UNKNOWN
    # A database that refuses a login can raise an error that is also a ConfigError, but the request is not at fault.
    codes_by_class = () if isinstance(error, StorageUnavailableError) else _CODES
    for cls, code in codes_by_class:
        if isinstance(error, cls) and not (code is grpc.StatusCode.UNAVAILABLE and error.outcome is Outcome.RAN):
            return code
    if isinstance(error, MessageError) and error.outcome is Outcome.NOT_STARTED:
        return grpc.StatusCode.INVALID_ARGUMENT
    if error.retryable:
        return grpc.StatusCode.UNAVAILABLE if error.outcome is Outcome.NOT_STARTED else grpc.StatusCode.ABORTED
    return grpc.StatusCode.INTERNAL


def status_of(error: DbgrainsError, service: str) -> tuple[grpc.StatusCode, str, tuple[tuple[str, bytes], ...]]:
    """Return the code, message and trailing metadata for a call to `service` that failed with `error`."""
    code = code_of(error)
    text = _shortened(public_text(error))
    status = Status(code=code.value[0], message=text)
    for detail in _details(error, service):
        packed = AnyMessage()
        packed.Pack(detail)
        status.details.append(packed)
    return code, text, ((DETAILS, status.SerializeToString()),)


def _details(error: DbgrainsError, service: str) -> list[Any]:
    """The details of a gRPC status: an ErrorInfo, and a RetryInfo if the error is retryable."""
    if isinstance(error, GrainError):
        details = _as_text(error.details) if is_for_callers(error) else {}
        info = ErrorInfo(reason=encodable(error.code), domain=service, metadata=details)
        if info.ByteSize() > DETAILS_BYTES_MAX:
            info = ErrorInfo(reason=_shortened(error.code), domain=service)
    else:
        # Use the nearest class in `dbgrains.errors`, because only those names are public.
        reason = next(cls.__name__ for cls in type(error).__mro__ if cls.__module__ == DbgrainsError.__module__)
        info = ErrorInfo(reason=reason, domain=DOMAIN, metadata={"outcome": error.outcome.value})
    if not error.retryable:
        return [info]
    wait_s: float = getattr(error, "retry_after_s", 0.0) or RETRY_AFTER_S
    delay = Duration()
    delay.FromMilliseconds(round(wait_s * 1000))
    return [info, RetryInfo(retry_delay=delay)]


def _as_text(details: dict[str, Any]) -> dict[str, str]:
    """Convert the details to strings. Values that are not strings are encoded as JSON."""
    return {
        encodable(str(name)): encodable(
            value if isinstance(value, str) else json.dumps(value, default=str, ensure_ascii=False)
        )
        for name, value in details.items()
    }


def _shortened(text: str) -> str:
    encoded = encodable(text).encode()
    if len(encoded) <= TEXT_BYTES_MAX:
        return encoded.decode()
    return f"{encoded[: TEXT_BYTES_MAX - 3].decode('utf-8', 'ignore')}..."
