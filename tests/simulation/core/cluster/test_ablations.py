"""Each defence has a scenario that passes with it and fails without it."""

from dataclasses import dataclass

import pytest

from dbgrains.testing.simulation.storm import run_storm
from tests.simulation.core.membership.random_faults import with_the_list_in_redis
from tests.simulation.support import ablations, scenarios
from tests.simulation.support.ablations import Ablation, without
from tests.simulation.support.scenarios import Scenario, violations_of
from tests.simulation.support.workload import storm_of
from tests.support.parameters import thorough_after_first

SEEDS = range(3)


@dataclass(frozen=True)
class Defence:
    """What it is, how it is taken away, where it is needed, and what happens there without it."""

    name: str
    ablation: Ablation
    scenario: Scenario
    breaks: str
    rate: float = 1.0


I1 = "I1 two activations can act"
I3 = "I3 an older activation acts after a newer one"
I11 = "I11 an older activation wrote after a newer one"
STUCK = "y was interrupted"

DEFENCES = [
    Defence("soft fence", ablations.no_soft_fence, scenarios.member_cut_off, I1),
    Defence("effect gate", ablations.no_effect_gate, scenarios.turn_that_outlives_the_lease, I3),
    Defence("second gate check", ablations.no_second_look, scenarios.call_that_waits_for_longer_than_the_lease, I3),
    Defence("continuity by history id", ablations.no_history_id, scenarios.promotion_that_lost_the_grant, I1),
    Defence("continuity by gap", ablations.no_gap_guard, scenarios.clock_step_near_the_end_of_a_lease, I1),
    Defence("R7 gap below margin", ablations.gap_above_margin, scenarios.clock_step_near_the_end_of_a_lease, I1),
    Defence("quarantine above ttl", ablations.short_quarantine, scenarios.flush_and_cut, I1),
    Defence("margin", ablations.no_margin, scenarios.member_cut_off, I1, rate=0.8),
    Defence("R1 verify only", ablations.restore_what_lapsed, scenarios.lapse_takeover_and_closed_again, I3),
    Defence("R2 drop what lapsed", ablations.keep_what_lapsed, scenarios.lapse_and_rolled_back_takeover, I1),
    Defence("R2 one history", ablations.answers_of_any_history, scenarios.rolled_back_takeover_while_verifying, I1),
    Defence("claims in one history", ablations.answers_of_any_history, scenarios.claims_at_the_old_primary, I1),
    Defence("R4 confirm by", ablations.no_confirm_by, scenarios.renewals_pass_and_reassertions_do_not, I1),
    Defence("token floor", ablations.no_token_floor, scenarios.everybody_killed_and_clock_back, I3),
    Defence("gossiped token floor", ablations.no_gossiped_floor, scenarios.granted_while_the_others_were_away, I3),
    Defence("fenced writes", ablations.no_fenced_writes, scenarios.write_that_arrives_after_the_takeover, I11),
    Defence("R6 orphan release", ablations.no_orphan_release, scenarios.rolled_back_record_of_another, STUCK),
]  # fmt: skip
NAMES = [defence.name for defence in DEFENCES]


@pytest.mark.slow
@pytest.mark.parametrize("defence", thorough_after_first(DEFENCES, 4), ids=NAMES)
def test_scenario_passes_with_defence(defence: Defence):
    for seed in SEEDS:
        violations = violations_of(defence.scenario, seed, rate=defence.rate)

        assert violations == [], f"seed {seed}"


@pytest.mark.gate
@pytest.mark.parametrize("defence", thorough_after_first(DEFENCES, 4), ids=NAMES)
def test_scenario_fails_without_defence(defence: Defence):
    found = []
    with without(defence.ablation):
        for seed in SEEDS:
            found.append({violation.rule for violation in violations_of(defence.scenario, seed, rate=defence.rate)})

    assert any(defence.breaks in rules for rules in found), found


@pytest.mark.thorough
@pytest.mark.parametrize("ablation", [ablations.no_versions, ablations.writes_that_are_not_kept])
def test_storms_detect_lost_state(ablation: Ablation):
    with without(ablation):
        storms = (run_storm(storm_of(seed), seed) for seed in range(1, 13))

        assert any(violation.rule.startswith("I11") for storm in storms for violation in storm.violations)


@pytest.mark.thorough
def test_storms_detect_incomplete_member_list():
    found = set()
    with without(ablations.no_history_of_the_list):
        for seed in (0, 12):
            found |= {violation.rule for violation in run_storm(with_the_list_in_redis(seed), seed).violations}

    assert found >= {I1, "a member was thrown out that was well"}
