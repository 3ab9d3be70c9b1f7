"""A replacement for `itertools.batched`, which Python 3.11 lacks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice


def batched[T](items: Iterable[T], count: int) -> Iterator[list[T]]:
    """Yield lists of `count` items. The last one may be shorter."""
    rest = iter(items)
    while batch := list(islice(rest, count)):
        yield batch
