"""No order of a few events gives a grain two activations, and each rule of the leases is needed for that."""

from contextlib import suppress
from dataclasses import dataclass, replace

import pytest

from tests.simulation.lookups import lease_model
from tests.simulation.lookups.lease_model import (
    FAULTS,
    NoSuchEventError,
    Snapshot,
    a_second_later,
    events,
    fingerprint,
    replay,
    violation,
)
from tests.simulation.lookups.model_check import BACK, LATE, RUNNING, STARTS, TAKEN_OVER, THREE, walk
from tests.simulation.support import ablations
from tests.simulation.support.ablations import Ablation, without
from tests.support.parameters import thorough_after_first
from tests.support.progress import say

pytestmark = pytest.mark.slow


def with_terms(**terms_s: float) -> Ablation:
    """The database has other times than the members believe."""
    terms = replace(lease_model.TERMS, **{name: round(value * 1e6) for name, value in terms_s.items()})
    return lambda patch: patch.setattr(lease_model, "TERMS", terms)


@dataclass(frozen=True)
class Rule:
    """How it is taken away, and from where the walk finds out."""

    name: str
    ablation: Ablation
    start: Snapshot
    faults: tuple[str, ...] = ()
    events_max: int = 3


RULES = [
    Rule("soft fence", ablations.no_soft_fence, RUNNING),
    Rule("margin", ablations.no_margin, RUNNING, ("clock",)),
    Rule("quarantine", with_terms(quarantine=0.2), RUNNING, ("loss",)),
    Rule("gap", with_terms(gap=10), RUNNING, ("clock",)),
    Rule("R4 confirm by", ablations.no_confirm_by, RUNNING, ("loss",)),
    Rule("R2 drop what lapsed", ablations.keep_what_lapsed, TAKEN_OVER, ("older data",)),
    Rule("R1 verify only", ablations.restore_what_lapsed, TAKEN_OVER, events_max=4),
    Rule("R2 drop what nearly lapsed", ablations.keep_what_nearly_lapsed, LATE, ("fail-over",)),
    Rule("R2 one history", ablations.answers_of_any_history, BACK, ("older data",), 4),
]


@pytest.mark.parametrize("rule", thorough_after_first(RULES, 3), ids=[rule.name for rule in RULES])
def test_removing_rule_duplicates_activation(rule: Rule):
    with without(rule.ablation):
        seen = walk(rule.start, events_max=rule.events_max, faults=rule.faults)

    say("\n  ".join([seen.violation, *seen.trace]))
    assert seen.violation, f"{seen.states} states"
    with suppress(NoSuchEventError):  # with the rule, no member sends the last request of the trace
        assert violation(replay(rule.start, *seen.trace)) == "", "the rule makes no difference to this trace"


@pytest.mark.parametrize(
    ("start", "events_max", "faults"),
    thorough_after_first(
        [
            (RUNNING, 3, []),
            (RUNNING, 4, []),
            (THREE, 3, []),
            (RUNNING, 3, FAULTS),
            (TAKEN_OVER, 3, FAULTS),
            (BACK, 3, FAULTS),
            (LATE, 3, ["fail-over"]),
        ],
    ),
    ids=["short", "longer", "three members", "running", "taken over", "back", "late"],
)
@pytest.mark.timeout(900)  # the exhaustive search from `BACK` takes minutes on a busy machine
def test_no_order_duplicates_activation(start: Snapshot, events_max: int, faults: list[str]):
    seen = walk(start, events_max=events_max, faults=faults)

    say(f"{seen.states:,} states")
    assert seen.violation == "", "\n".join([seen.violation, *seen.trace])
    assert seen.states > 1_000


def test_initial_violation_is_detected():
    with without(ablations.no_soft_fence):
        assert walk(TAKEN_OVER, events_max=0).violation


@pytest.mark.thorough
@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)
def test_equal_fingerprints_behave_equally(start: Snapshot):
    faults = [fault for fault in FAULTS if fault != "clock"]  # `fingerprint` documents what it omits there

    def what_follows(snapshot: Snapshot) -> set[int]:
        after = [one for _, one in events(snapshot, faults if not snapshot.faults else ())]
        return {fingerprint(one) for one in (a_second_later(snapshot), *after)}

    first: dict[int, set[int]] = {}
    reached = [start]
    for _ in range(3):
        known, reached = reached, []
        for snapshot in known:
            later = a_second_later(snapshot)
            for one in (snapshot, later, a_second_later(later)):
                follows = what_follows(one)
                if first.setdefault(fingerprint(one), follows) is follows:
                    reached += [after for _, after in events(one, faults if not one.faults else ())]
                assert first[fingerprint(one)] == follows
    assert len(first) > 100


@pytest.mark.thorough
@pytest.mark.parametrize("start", STARTS.values(), ids=STARTS)
def test_hash_collisions_merge_no_worlds(start: Snapshot, monkeypatch: pytest.MonkeyPatch):
    states = walk(start, events_max=3).states

    numbers: dict[object, int] = {}
    monkeypatch.setattr(lease_model, "hash", lambda one: numbers.setdefault(one, len(numbers) + 1), raising=False)

    assert walk(start, events_max=3).states == states
