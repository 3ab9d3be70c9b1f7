"""The idempotency key of a call, which is one of its headers.

`cluster.idempotency` has what an activation does with it.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from math import inf
from typing import Final

from dbgrains.actor.fence import with_header
from dbgrains.actor.process import Headers
from dbgrains.errors import ConfigError

IDEMPOTENCY_HEADER: Final = "dbgrains-idempotency-key"

UNSURE_HEADER: Final = "dbgrains-may-have-run"
"""Marks a call with a key that may have run, and is sent again. It has the timeout of the call, in seconds."""

TRAVEL_TIME_MAX_S: Final = 5.0
"""Longest time that a call takes to get here. Its deadline seems later by that time, so the call seems newer."""

KEY_CHARACTERS_MAX: Final = 256


def with_key(headers: Headers | None, key: str | None) -> Headers | None:
    """Return the headers for a call with this key; None: it has no key."""
    return headers if key is None else with_header(headers, IDEMPOTENCY_HEADER, check_key(key))


def key_of_caller(names: Sequence[str], method: str, key: str) -> str:
    """The key for a call of a method, by a caller with these names. ConfigError if `key` is no valid one.

    One key belongs to one caller: another one that chooses the same must not get its answer. Callers without a name
    can't be told apart.
    """
    check_key(key)
    if not names and len(plain := f"{method}:{key}") <= KEY_CHARACTERS_MAX:
        return plain
    own = sha256(json.dumps([sorted(names), key]).encode()).hexdigest()
    return f"{method}@{own}"


def unsure_since(headers: Headers, deadline: float | None) -> float:
    """The time at which a call was made that may have run before; infinite for other calls."""
    if deadline is not None and UNSURE_HEADER in headers:
        with suppress(ValueError):
            return deadline - float(headers[UNSURE_HEADER]) - TRAVEL_TIME_MAX_S
    return inf


def check_key(key: object) -> str:
    if not isinstance(key, str):
        raise TypeError(f"idempotency_key must be str, got {type(key).__name__}: {key!r:.80}")
    if not 0 < len(key) <= KEY_CHARACTERS_MAX or not key.isprintable():
        raise ConfigError(f"idempotency_key: got {key!r:.80}; expected 1 to {KEY_CHARACTERS_MAX} printable characters")
    return key
