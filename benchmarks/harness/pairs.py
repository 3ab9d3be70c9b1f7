"""A feature beside the same work in a plain library, as one row."""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from benchmarks.harness.runner import interleave, one_by_one

type Work = Callable[[], Awaitable[object]]


class Pair(NamedTuple):
    """One feature, and its baseline."""

    title: str
    ours: Work
    plain: Work
    ratio_max: float | None = None

    async def row(self, calls: int, effort: Effort) -> Row:
        """The median time of `calls` calls, which are made one after the other."""
        cases = [one_by_one("ours", calls, lambda _: self.ours()), one_by_one("plain", calls, lambda _: self.plain())]
        ours, plain = (result.latency_ms(0.5) for result in (await interleave(cases, rounds=effort.rounds)).values())
        return Row.of(self.title, ours, "ms", Target(ratio_at_most=self.ratio_max), floor=plain)
