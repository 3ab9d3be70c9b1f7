"""Parse gRPC request metadata: the grain identity, the idempotency key and other headers."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, TypeAlias

from dbgrains.errors import ConfigError, InvalidIdentityError
from dbgrains.grains.idempotency_key import check_key
from dbgrains.model.identity import check_name

Metadata: TypeAlias = Iterable[tuple[str, str | bytes]]
"""Pairs of lower-case key and value. Values are bytes if the key ends in `-bin`."""

IDENTITY: Final = "grain-identity"
"""Key of the grain identity. Metadata values must be ASCII without leading or trailing spaces, so clients send any
other identity as UTF-8 in `grain-identity-bin`.
"""

IDEMPOTENCY_KEY: Final = "grain-idempotency-key"
"""Calls to the same method of a grain are deduplicated by this key."""


def identity_in(metadata: Metadata) -> str:
    """Return the target grain's identity. Raises InvalidIdentityError unless there is exactly one and it is valid."""
    found = [value for name, value in metadata if name in (IDENTITY, f"{IDENTITY}-bin")]
    if not found:
        raise InvalidIdentityError(
            f"the call has no metadata {IDENTITY!r}; expected the identity of the grain that it is for, such as 'ada'"
        )
    if len(found) > 1:
        raise InvalidIdentityError(f"the call has metadata {IDENTITY!r} {len(found)} times; expected one identity")
    (identity,) = found
    if isinstance(identity, bytes):
        try:
            identity = identity.decode()
        except UnicodeDecodeError as error:
            raise InvalidIdentityError(f"metadata '{IDENTITY}-bin': got {identity!r:.80}; not UTF-8: {error}") from None
    elif not identity.isascii():
        raise InvalidIdentityError(
            f"metadata {IDENTITY!r}: got {identity!r:.80}; expected ASCII. Send other text as UTF-8 in '{IDENTITY}-bin'"
        )
    return check_name(f"metadata {IDENTITY!r}", identity)


def idempotency_key_in(metadata: Metadata) -> str | None:
    """Return the idempotency key, or None if there is none. Raises InvalidIdentityError if it is invalid."""
    key = next((str(value) for name, value in metadata if name == IDEMPOTENCY_KEY), None)
    try:
        return None if key is None else check_key(key)
    except ConfigError as error:
        raise InvalidIdentityError(f"metadata {IDEMPOTENCY_KEY!r}: {error}") from None


def headers_in(metadata: Metadata) -> dict[str, str]:
    return {name: value for name, value in metadata if isinstance(value, str)}
