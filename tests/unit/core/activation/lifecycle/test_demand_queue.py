"""The order of delayed activations."""

import itertools
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.core.activation.lifecycle.demand_queue import DemandQueue
from dbgrains.util.token_bucket import TokenBucket

demands = st.dictionaries(st.text(max_size=4), st.integers(0, 5), max_size=60)


@given(demands)
def test_ordered_by_demand_then_arrival(
    demand: dict[str, int],
) -> None:
    queue, order = DemandQueue(), []
    for identity, count in demand.items():
        queue.put(identity, identity, count - 1)
        queue.put(identity, identity, count)

    while (identity := queue.first()) is not None:
        queue.remove(identity)
        order.append(identity)

    assert sorted(order) == sorted(demand)
    places = {identity: place for place, identity in enumerate(demand)}
    assert all((-demand[a], places[a]) < (-demand[b], places[b]) for a, b in itertools.pairwise(order))


@pytest.mark.slow
@given(st.integers(0, 10_000))
def test_rate_bounds_waiting_time(seed: int) -> None:
    """The limit applies however the demand changes while identities wait."""
    draw = random.Random(seed)
    budget = TokenBucket(rate_per_s=50.0, burst=5)
    waiting = {str(number): 1 for number in range(200)}
    queue, now = DemandQueue(), 0.0
    for identity, count in waiting.items():
        queue.put(identity, identity, count)

    while waiting:
        for identity in draw.choices(list(waiting), k=3):
            waiting[identity] += 1
            queue.put(identity, identity, waiting[identity])
        while (identity := queue.first()) is not None and budget.take(now):
            queue.remove(identity)
            del waiting[identity]
        now += 0.02

    assert now <= (200 - 5) / 50.0 + 0.05
