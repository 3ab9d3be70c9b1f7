"""Names of grains, kinds, clusters, members and topics, and how a name becomes a part of a Redis key.

A grain is addressed by kind and identity. Both are free text with few rules. So everything that is built from them
(keys, PIDs, shard numbers) goes through the functions here, which give different names different results.

No clock and no random numbers: a ULID is built from a time and random bits that the caller passes.
"""

from __future__ import annotations

import hashlib
import re
from typing import Final
from urllib.parse import quote, unquote

import msgspec

from dbgrains.errors import InvalidIdentityError, InvalidTopicError

NAME_BYTES_MAX: Final = 1024
"""Longest kind or identity, in UTF-8 bytes (not characters: 256 emoji are 1024 bytes)."""

TOPIC_BYTES_MAX: Final = 255

_CLUSTER_NAME: Final = re.compile(r"[a-z0-9][a-z0-9._-]{0,47}")

_UNRESERVED: Final = re.compile(r"[A-Za-z0-9_.~-]*")

_CROCKFORD: Final = "0123456789ABCDEFGHJKMNPQRSTVWXYZ"


class ClusterIdentity(msgspec.Struct, frozen=True, gc=False):
    """Address of a grain: `kind/identity`. It does not say where, or whether, the grain is active."""

    kind: str
    identity: str

    def __str__(self) -> str:
        return f"{self.kind}/{self.identity}"


def check_name(what: str, value: object, bytes_max: int = NAME_BYTES_MAX) -> str:
    """Return `value` if it may be a kind or an identity (`what` says which); raise otherwise.

    Allowed: 1 to `bytes_max` bytes of UTF-8 without control characters. Braces, slashes, spaces and any other
    Unicode are fine. Raises TypeError for anything but str, InvalidIdentityError for a broken rule.
    """
    if type(value) is str and 0 < 4 * len(value) <= bytes_max and value.isprintable():  # as nearly every name
        return value
    if not isinstance(value, str):
        raise TypeError(f"{what} must be str, got {type(value).__name__}: {value!r:.80}")
    if not value:
        raise InvalidIdentityError(f"{what}: got ''; expected 1 to {bytes_max} bytes of text")
    try:
        size_bytes = len(value.encode())
    except UnicodeEncodeError as error:
        raise InvalidIdentityError(
            f"{what}: got {value!r:.80}; not valid Unicode (lone surrogate at character {error.start})"
        ) from None
    if size_bytes > bytes_max:
        raise InvalidIdentityError(
            f"{what}: got {size_bytes} bytes of UTF-8 ({value!r:.40}...); expected at most {bytes_max}"
        )
    if not value.isprintable():
        for position, character in enumerate(value):
            code = ord(character)
            if code < 0x20 or 0x7F <= code <= 0x9F:
                raise InvalidIdentityError(
                    f"{what}: got {value!r:.80}; control character U+{code:04X} at character {position}"
                )
    return value


def check_cluster_name(name: object) -> str:
    """Return `name` if it may name a cluster: 1 to 48 of a-z 0-9 . _ - beginning with a letter or digit."""
    if not isinstance(name, str):
        raise TypeError(f"cluster name must be str, got {type(name).__name__}: {name!r:.80}")
    if not _CLUSTER_NAME.fullmatch(name):
        odd = next((c for c in name if not re.fullmatch(r"[a-z0-9._-]", c)), None)
        hint = f"; offending character {odd!r}" if odd else f"; it has {len(name)} characters"
        raise InvalidIdentityError(
            f"cluster name: got {name!r:.80}; expected 1 to 48 of a-z 0-9 . _ - starting with a letter or digit{hint}"
        )
    return name


def key_form(kind: str, identity: str) -> str:
    """Percent-encode to `kind/identity`: different names give different texts, without braces and spaces.

    Names go into Redis keys only in this form. So an identity can't choose its cluster slot (there is no raw brace),
    nor look like another one (the only raw slash stands between kind and identity).
    """
    return f"{encoded(kind)}/{encoded(identity)}"


def encoded(text: str) -> str:
    """Percent-encode a name; `urllib.parse.unquote` gives it back."""
    # Most names need nothing, and finding that out is ten times cheaper than quoting.
    return text if _UNRESERVED.fullmatch(text) else quote(text, safe="")


def from_key_form(text: str) -> ClusterIdentity:
    """Identity from which `key_form` made the text."""
    kind, _, identity = text.partition("/")
    return ClusterIdentity(unquote(kind), unquote(identity)) if "%" in text else ClusterIdentity(kind, identity)


def read_grain_name(text: str) -> tuple[str, str]:
    """Kind and identity of the grain that a person or a URL calls `KIND/ID`, where a slash in the kind is written %2F.

    Raises InvalidIdentityError.
    """
    kind, slash, identity = text.partition("/")
    if not slash:
        raise InvalidIdentityError(f"got {text!r:.80}; expected KIND/ID, such as counter/click-counter")
    return check_name("kind", unquote(kind)), check_name("identity", identity)


def shard_of(key: str, shards: int) -> int:
    """Number of the shard, below `shards`, of the identity with this `key_form`; the same in every process."""
    if shards == 1:
        return 0
    return int.from_bytes(hashlib.blake2b(key.encode(), digest_size=8).digest()) % shards


def ulid(now_ms: int, random_bits: int) -> str:
    """ULID (https://github.com/ulid/spec): 48 bits of time, 80 random bits of the caller, 26 characters."""
    value = (now_ms & (1 << 48) - 1) << 80 | random_bits & (1 << 80) - 1
    return "".join(_CROCKFORD[value >> shift & 31] for shift in range(125, -1, -5))


def check_topic(topic: object) -> str:
    """Return `topic` if it may name a topic: 1 to 255 bytes of UTF-8 without control characters and braces.

    Raises TypeError for anything but str, InvalidTopicError for a broken rule.
    """
    try:
        name = check_name("topic", topic, TOPIC_BYTES_MAX)
    except InvalidIdentityError as error:
        raise InvalidTopicError(str(error)) from None
    for brace in "{}":
        if brace in name:
            raise InvalidTopicError(f"topic: got {name!r:.80}; {brace!r} at character {name.index(brace)}")
    return name


def is_system_kind(name: str) -> bool:
    """True if dbgrains itself registers the kind. For lists of other members' kinds, which carry only names."""
    return name.startswith("dbgrains.")
