"""The pace of the balancer: how often it scans activations that it cannot move."""

from types import SimpleNamespace
from typing import Any

from dbgrains.extensions.rebalancing.balancer import PASS_MAX_S, PASS_S, UnevenKind


def test_backs_off_when_nothing_can_move():
    hosted: Any = SimpleNamespace(name="cart", active={"a": "an activation"})
    uneven = UnevenKind()
    told: list[str] = []

    passes = [now for now in range(1_000) if list(uneven.next_cells(hosted, now, lambda: told.append("stuck")))]

    assert passes[1] == PASS_S
    assert passes[-1] - passes[-2] == PASS_MAX_S
    assert told == ["stuck"]


def test_passes_stay_frequent_during_handover():
    hosted: Any = SimpleNamespace(name="cart", active={"a": "an activation"})
    uneven = UnevenKind()
    passes = []
    for now in range(60):
        if list(uneven.next_cells(hosted, now, lambda: None)):
            uneven.migrated += 1
            passes.append(now)

    assert len(passes) == 60 / PASS_S
