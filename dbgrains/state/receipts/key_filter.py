"""KeyFilter: tells an activation that an idempotency key is new, without a read."""

from collections.abc import Collection
from typing import Final

import msgspec

FINGERPRINT_BYTES: Final = 4

BUCKET_BYTES_MAX: Final = 4096 * FINGERPRINT_BYTES
"""Limits the memory of a busy grain, and the time of a search."""


class KeyFilter(msgspec.Struct, gc=False):
    """The fingerprints of a grain's keys, by bucket. A fingerprint is the end of a key's hash.

    Like a Bloom filter, it has false positives, which cost a read. It has no false negatives, which would apply a call
    twice. So a full bucket, which takes no more fingerprints, matches every key.
    """

    _fingerprints: dict[int, bytearray] = {}

    def add(self, bucket: int, key_hash: bytes) -> None:
        fingerprints = self._fingerprints.setdefault(bucket, bytearray())
        if len(fingerprints) < BUCKET_BYTES_MAX:
            fingerprints += key_hash[-FINGERPRINT_BYTES:]

    @property
    def has_full_bucket(self) -> bool:
        return max(map(len, self._fingerprints.values()), default=0) >= BUCKET_BYTES_MAX

    def buckets_of(self, key_hash: bytes) -> list[int]:
        """The buckets that may contain this key."""
        fingerprint = key_hash[-FINGERPRINT_BYTES:]
        return [
            bucket
            for bucket, fingerprints in self._fingerprints.items()
            if len(fingerprints) >= BUCKET_BYTES_MAX or fingerprint in fingerprints
        ]

    def retain(self, buckets: Collection[int]) -> None:
        """Drop all other buckets."""
        for bucket in self._fingerprints.keys() - buckets:
            del self._fingerprints[bucket]
