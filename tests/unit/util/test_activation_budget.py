"""The rate limit for reactivating the grains of a failed member."""

from __future__ import annotations

import itertools
import random

from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import ActivationBudgetConfig
from dbgrains.util.rate_limit import budget_of, by_demand

demands = st.dictionaries(st.text(max_size=4), st.integers(0, 5), max_size=60)


def test_burst_then_steady_rate() -> None:
    budget = budget_of(ActivationBudgetConfig(rate_per_s=100.0, burst=10))

    assert sum(budget.take(0.0) for _ in range(100)) == 10
    assert sum(budget.take(0.5) for _ in range(100)) == 10, "it does not save more than a burst"
    assert sum(budget.take(0.55) for _ in range(100)) == 5


@given(demands)
def test_ordered_by_demand_then_arrival(
    demand: dict[str, int],
) -> None:
    order = by_demand(demand)

    assert sorted(order) == sorted(demand)
    places = {identity: place for place, identity in enumerate(demand)}
    assert all((-demand[a], places[a]) < (-demand[b], places[b]) for a, b in itertools.pairwise(order))


@given(st.integers(0, 10_000))
def test_rate_bounds_waiting_time(seed: int) -> None:
    """However the demand changes while they wait."""
    draw = random.Random(seed)
    budget = budget_of(ActivationBudgetConfig(rate_per_s=50.0, burst=5))
    waiting = {str(number): 1 for number in range(200)}
    now = 0.0

    while waiting:
        for identity in by_demand(waiting):
            if not budget.take(now):
                break
            del waiting[identity]
        for identity in waiting:
            waiting[identity] += draw.randrange(3)
        now += 0.02

    assert now <= (200 - 5) / 50.0 + 0.05
