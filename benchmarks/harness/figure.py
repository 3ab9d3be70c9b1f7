"""Medians that carry their rounds, so that every table can show how far the rounds were spread."""

import statistics
from collections.abc import Callable, Iterable
from typing import Any, Self


class Figure(float):
    """The median of one value per round. Arithmetic returns a plain float; `map` preserves the rounds."""

    rounds: tuple[float, ...]

    def __new__(cls, rounds: Iterable[float]) -> Self:
        values = tuple(rounds)
        figure = super().__new__(cls, statistics.median(values))
        figure.rounds = values
        return figure

    def __getnewargs__(self) -> tuple[Any]:
        return (self.rounds,)  # results are pickled on their way out of a benchmark's process

    @property
    def spread(self) -> float:
        """Half the range of the rounds, as a fraction of the median."""
        return (max(self.rounds) - min(self.rounds)) / 2 / abs(self) if self else 0.0

    def map(self, convert: Callable[[float], float]) -> Figure:
        """The same rounds in another unit."""
        return Figure(map(convert, self.rounds))

    def ratio_to(self, other: Figure) -> Ratio:
        """Divide each round by the same round of `other`."""
        ratio = Ratio(mine / theirs for mine, theirs in zip(self.rounds, other.rounds, strict=True))
        ratio.overlaps = min(self.rounds) <= max(other.rounds) and min(other.rounds) <= max(self.rounds)
        return ratio


class Ratio(Figure):
    """The median of the ratios of two figures, round by round."""

    overlaps: bool
    """Whether the ranges of the two figures overlap.

    Equal systems have disjoint ranges by chance in 10% of runs with three independent rounds, and in 0.8% with five.
    Requiring only that the same system wins each round would find a false lead in 25% and 6%.
    """


def rounds_of(value: float | None) -> tuple[float, ...]:
    """The rounds behind a value. A count or a single measurement has none."""
    return value.rounds if isinstance(value, Figure) and len(value.rounds) > 1 else ()
