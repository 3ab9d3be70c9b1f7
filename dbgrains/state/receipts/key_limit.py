"""Limits what keyed calls store for grains without data, because a client can make up any number of identities.

It applies to calls that change no grain. Beyond it, they are still answered, and only the activation remembers that.
"""

from typing import Final
from weakref import WeakKeyDictionary

from dbgrains.util.token_bucket import TokenBucket
lazy from dbgrains.core.activation.hosted_kind import HostedKind
lazy from dbgrains.core.activation.view import ActivationView

BYTES_PER_HOUR: Final = 1_000_000
"""For one kind on one member. With keys that last a day, a flood fills about 30 MB."""

RECORD_BYTES: Final = 1_000
"""What a database needs for a grain's first key, without its answer."""

_buckets: Final = WeakKeyDictionary["HostedKind", TokenBucket]()


def admit_key(cell: ActivationView, answer_bytes: int) -> bool:
    """Count an answer of a grain without data against the limit. Returns False, and warns, if it must not be stored."""
    bucket = _buckets.get(cell.hosted)
    if bucket is None:
        bucket = _buckets[cell.hosted] = TokenBucket(BYTES_PER_HOUR / 3600, BYTES_PER_HOUR)
    if bucket.take(cell.system.clock.now(), RECORD_BYTES + answer_bytes):
        return True
    cell.system.summary.warning(
        "too many keyed calls reach grains without data, so their answers are only cached",
        {"identity": cell.identity, "help": "reject unknown identities with the kind's `can_spawn`"},
        kind=cell.kind,
    )
    return False
