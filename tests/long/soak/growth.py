"""Tell a leak from noise in the samples of one resource."""

from dataclasses import dataclass
from statistics import median_low

NOISE = {
    "descriptors": 8,
    "threads": 3,
    "tasks": 15,
    "objects": 10_000,
    "KiB": 6 * 1024,
    "stored KiB": 256,
    "connections": 10,
    "keys": 75,
    "rows": 75,
}
"""Growth that is no leak. It is absolute, so a longer run finds slower leaks."""


@dataclass(frozen=True)
class Growth:
    before: int
    after: int
    allowed: int

    @classmethod
    def of(cls, resource, samples):
        """Compare the second quarter of a run with the last. Caches fill in the first, and medians ignore restarts."""
        quarter = len(samples) // 4
        return cls(median_low(samples[quarter : 2 * quarter]), median_low(samples[-quarter:]), NOISE[resource])

    @property
    def is_leak(self):
        return self.after - self.before > self.allowed
