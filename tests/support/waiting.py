"""Tests wait for a condition, never for a fixed time. `dbgrains.testing` offers the same to users."""

from dbgrains.testing.waiting import until

__all__ = ["until"]
