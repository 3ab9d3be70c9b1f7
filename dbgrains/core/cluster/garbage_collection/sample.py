"""GrainSample: estimates how many deactivated grains stay in memory, without a collection."""

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from itertools import islice
from typing import Final
from weakref import ref

from dbgrains.core.activation.hosted_kind import HostedKind
from dbgrains.core.activation.methods.invoker import GrainActor
lazy from dbgrains.core.activation.activation import GrainCell

SAMPLES_PER_KIND: Final = 100

LEAKED_MAX: Final = 10_000
"""The most leaked grains that the sample remembers."""


@dataclass(frozen=True, slots=True)
class _Sampled:
    grain: ref[object]
    hosted: HostedKind
    identity: str
    weight: int
    """The number of grains that this one represents."""

    @property
    def is_leaked(self) -> bool:
        grain = self.grain()
        if grain is None or self.identity in self.hosted.pending:  # freed, or perhaps still stopping
            return False
        cell = self.hosted.active.get(self.identity)
        return cell is None or _grain_of(cell) is not grain


def _grain_of(cell: GrainCell) -> object:
    actor: object = cell.actor
    return actor.grain if isinstance(actor, GrainActor) else actor


class GrainSample:
    """Weak references to some active grains. Reference counting frees a grain when it is deactivated, so one that
    outlives both its activation and a collection has *leaked*: it is probably part of a frozen cycle.
    """

    def __init__(self) -> None:
        self._sampled: list[_Sampled] = []

    def leaked_count(self) -> int:
        """The estimated number of leaked grains. Call this after a collection."""
        return sum(sampled.weight for sampled in self._sampled if sampled.is_leaked)

    def refresh(self, kinds: Iterable[HostedKind]) -> None:
        """Keep the leaked grains, and replace the others with a sample of those that are active now."""
        self._sampled = [sampled for sampled in self._sampled if sampled.is_leaked][-LEAKED_MAX:]
        for hosted in kinds:
            step = 1 + len(hosted.active) // SAMPLES_PER_KIND
            for cell in islice(hosted.active.values(), step // 2, None, step):
                with suppress(TypeError):  # a class with `__slots__` may not allow weak references
                    self._sampled.append(_Sampled(ref(_grain_of(cell)), hosted, cell.identity, step))

    def clear(self) -> None:
        """Call this after a thaw. Grains that have survived it are not garbage: the application refers to them."""
        self._sampled.clear()
