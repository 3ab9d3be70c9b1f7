"""The idempotency key header of a call. `activation.idempotency.deduplication` acts on it."""

import json
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Final

from dbgrains.actor.fence import with_header
from dbgrains.actor.process import Headers
from dbgrains.errors import ConfigError
from dbgrains.model.headers import (
    DIGEST_HEADER,
    IDEMPOTENCY_HEADER,
    KEEP_HEADER,
    OUTBOX_HEADER,
    REMINDER_HEADER,
    REPACKED_DIGEST_HEADER,
    UNSURE_HEADER,
)
from dbgrains.model.identity import exact_name, key_form

KEEP_S: Final = 86_400
"""How long an application's key is stored, unless its kind sets `keep_keys`."""

KEEP_MAX_S: Final = 7 * 86_400

TRAVEL_TIME_MAX_S: Final = 5.0
"""The assumed maximum network delay. It makes a call's deadline seem later, and so the call more recent."""

KEY_CHARACTERS_MAX: Final = 256

QUEUE_HEADERS: Final = frozenset({OUTBOX_HEADER, REMINDER_HEADER})
"""A job or a reminder has one of these, and a key that dbgrains has chosen."""


def with_key(headers: Headers | None, key: str | None) -> Headers | None:
    """Return `headers` with the idempotency key added, if there is one."""
    return headers if key is None else with_header(headers, IDEMPOTENCY_HEADER, check_key(key))


def sent_digests(headers: Headers) -> tuple[str, ...]:
    """The digests among the headers of a request."""
    return tuple(filter(None, (headers.get(DIGEST_HEADER), headers.get(REPACKED_DIGEST_HEADER))))


def key_of_call(kind: str, identity: str, headers: Headers) -> str | None:
    """See `ActivationContext.idempotency_key`. A retry may reach another release, so its form must never change."""
    if IDEMPOTENCY_HEADER not in headers or not QUEUE_HEADERS.isdisjoint(headers):
        return None
    key = f"{key_form(kind, identity)}/{headers[IDEMPOTENCY_HEADER]}"
    return key if len(key) <= KEY_CHARACTERS_MAX // 2 else sha256(key.encode()).hexdigest()


def key_of_caller(names: Sequence[str], method: str, key: str) -> str:
    """Scope `key` to a method and to the authenticated names of its caller. Raises ConfigError for an invalid key.

    A caller that chooses another caller's key must not get that caller's reply. Anonymous callers share one scope.
    """
    key = check_key(key)
    if not names:
        plain = f"{method}:{key}"
        if len(plain) <= KEY_CHARACTERS_MAX:
            return plain
    digest = sha256(json.dumps([sorted(names), key]).encode()).hexdigest()
    return f"{method}@{digest}"


def unsure_since(headers: Headers, deadline: float | None) -> float:
    """The time when a call that may already have run was first sent. Infinite for other calls."""
    if deadline is not None and UNSURE_HEADER in headers:
        with suppress(ValueError):
            return deadline - float(headers[UNSURE_HEADER]) - TRAVEL_TIME_MAX_S
    return inf


def requested_retention_s(headers: Headers) -> int:
    """The time for which the caller needs its key to be stored. 0 if it leaves that to the grain."""
    try:
        return min(int(headers.get(KEEP_HEADER, 0)), KEEP_MAX_S)
    except ValueError:
        return 0


def check_key(key: object) -> str:
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key must be str, got {type(key).__name__}")
    if type(key) is not str:
        key = exact_name("idempotency_key", key)
    if not 0 < len(key) <= KEY_CHARACTERS_MAX or not key.isprintable():
        raise ConfigError(f"idempotency_key: got {key!r:.80}; expected 1 to {KEY_CHARACTERS_MAX} printable characters")
    return key
