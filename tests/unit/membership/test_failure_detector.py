"""The failure detector: what leads from a missed answer to a verdict, and each way back."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import ClusterConfig, FailureDetectionConfig
from dbgrains.errors import ConfigError
from dbgrains.membership.failure_detector import (
    SCORE_MAX,
    Contact,
    LocalHealth,
    Standing,
    Votes,
    Watched,
    heard,
    is_cut_off,
    missed,
    needs_probe,
    reached,
    slept,
    standing,
    suspicion_s,
    unreached,
    votes_needed,
)

CONFIG = FailureDetectionConfig()
WELL = LocalHealth()
SPREAD_S = 0.6
HEARTBEAT_S = 1.0


def judged(watched: Watched, now: float, votes: Votes, health: LocalHealth = WELL) -> Standing:
    return standing(watched, now, votes, health, SPREAD_S, HEARTBEAT_S, CONFIG)


def suspect(contact: Contact = Contact.SILENT) -> Watched:
    """Missed at 1, suspected at 2."""
    return unreached(missed(Watched(0.0), 1.0, contact), 2.0)


@pytest.mark.parametrize(
    ("watched", "votes", "after_s", "expected"),
    [
        (Watched(0.0), Votes(3, 3, True), 99, Standing.ALIVE),
        (missed(Watched(0.0), 1.0, Contact.SILENT), Votes(3, 3, True), 99, Standing.ALIVE),
        (suspect(), Votes(2, 2, True), 2.5, Standing.SUSPECT),
        (suspect(), Votes(2, 2, True), 2.7, Standing.DEAD),
        (suspect(), Votes(1, 2, True), 99, Standing.SUSPECT),
        (suspect(), Votes(2, 2, False), 99, Standing.SUSPECT),
        (suspect(), Votes(1, 1, True), 4.5, Standing.SUSPECT),
        (suspect(), Votes(1, 1, True), 4.7, Standing.DEAD),
        (suspect(Contact.REFUSED), Votes(2, 2, True), 0.1, Standing.DEAD),
        (suspect(Contact.REFUSED), Votes(2, 2, False), 99, Standing.SUSPECT),
        (suspect(Contact.REFUSED), Votes(1, 2, True), 99, Standing.SUSPECT),
        (suspect(Contact.REFUSED), Votes(1, 1, True), 0.1, Standing.DEAD),
        (suspect(Contact.REFUSED), Votes(1, 1, False), 99, Standing.SUSPECT),
    ],
    ids=[
        "heard of", "missed, others not asked yet", "silent, early", "silent, over", "nobody else suspects it",
        "the smaller part judges nobody", "of two, early", "of two, over", "refused", "refused to the smaller part",
        "refused to one only", "refused to the older of two", "refused to the newer of two",
    ],
)  # fmt: skip
def test_what_is_thought_of_a_member(watched, votes, after_s, expected):
    assert judged(watched, 2.0 + after_s, votes) is expected


@given(
    st.lists(st.sampled_from(["missed", "refused", "unreached", "heard"]), max_size=30),
    st.integers(1, 5),
    st.booleans(),
)
def test_a_member_that_speaks_in_time_is_never_blocked(events, voters, majority):
    """Something happens every half second, and at the latest every two seconds it is heard of."""
    watched, now, silent = Watched(0.0), 0.0, 0
    for event in events:
        now += 0.5
        silent = 0 if event == "heard" or silent == 3 else silent + 1
        if silent == 0:
            watched = heard(watched, now)
        elif event == "unreached":
            watched = unreached(watched, now)
        else:
            watched = missed(watched, now, Contact.REFUSED if event == "refused" else Contact.SILENT)
        refused_long = watched.refused_at is not None and now - watched.refused_at >= CONFIG.refused_s
        if not refused_long:
            assert judged(watched, now, Votes(voters, 5, majority)) is not Standing.DEAD


@given(st.floats(0, 50), st.integers(0, SCORE_MAX), st.sampled_from([Contact.SILENT, Contact.REFUSED]))
def test_more_patience_never_makes_a_verdict_sooner(after_s, score, contact):
    order = [Standing.ALIVE, Standing.SUSPECT, Standing.DEAD]
    votes = Votes(2, 2, True)
    calm = judged(suspect(contact), 2.0 + after_s, votes)
    lagging = judged(suspect(contact), 2.0 + after_s, votes, LocalHealth(score))

    assert order.index(lagging) <= order.index(calm)


@pytest.mark.parametrize(("share", "expected"), [(0.9, Standing.SUSPECT), (1.1, Standing.DEAD)])
def test_a_member_that_is_slow_itself_waits_longer_for_a_port_that_refuses(share, expected):
    slow = LocalHealth(3)
    refused = suspect(Contact.REFUSED)

    now = refused.refused_at + share * 4 * CONFIG.refused_s

    assert judged(refused, now, Votes(2, 4, True), slow) is expected


@given(st.floats(0, 100), st.floats(0, 100))
def test_time_in_which_this_member_did_not_run_is_not_held_against_others(after_s, gap_s):
    votes = Votes(2, 2, True)
    awake = standing(suspect(), 2.0 + after_s, votes, WELL, SPREAD_S, HEARTBEAT_S, CONFIG)

    shifted = slept(suspect(), gap_s, 2.0 + gap_s)

    # The same story, later: a verdict depends on differences of local times only.
    late = standing(shifted, 2.0 + after_s + gap_s + 1e-6, votes, WELL, SPREAD_S, HEARTBEAT_S, CONFIG)
    assert late is awake or after_s == pytest.approx(suspicion_s(votes, SPREAD_S, CONFIG), abs=1e-4)


def test_what_was_noted_just_after_a_pause_does_not_move_into_the_future():
    after_the_pause = unreached(missed(Watched(40.0), 40.0, Contact.REFUSED), 40.0)

    assert slept(after_the_pause, 39.0, 40.0) == after_the_pause


def test_any_word_ends_a_suspicion():
    again = heard(suspect(Contact.REFUSED), 3.0, incarnation=4)

    assert again == Watched(3.0, 4, unreached_at=1.0)
    assert judged(again, 99.0, Votes(5, 5, True)) is Standing.ALIVE


@pytest.mark.parametrize(
    ("votes", "after_s", "expected"),
    [
        (Votes(2, 3, True), CONFIG.unreachable_s - 0.1, False),
        (Votes(2, 3, True), CONFIG.unreachable_s + 0.1, True),
        (Votes(2, 5, False), 99, False),
        (Votes(1, 1, True), CONFIG.unreachable_s + 0.1, True),
        (Votes(1, 1, False), 99, False),
    ],
    ids=["early", "over", "others reach it", "the newer of two", "the older of two"],
)
@pytest.mark.parametrize("contact", [Contact.SILENT, Contact.REFUSED])
def test_a_member_that_speaks_has_to_go_when_no_member_could_connect_to_it_for_long(contact, votes, after_s, expected):
    walled = Watched(0.0)
    for now in (1.0, 2.0, 3.0):
        walled = heard(unreached(missed(walled, now, contact), now), now)

    assert judged(walled, 1.0 + after_s, votes) is Standing.ALIVE
    assert is_cut_off(walled, 1.0 + after_s, votes, WELL, SPREAD_S, CONFIG) is expected
    assert not is_cut_off(walled, 1.0 + after_s, votes, LocalHealth(20), SPREAD_S, CONFIG)


@pytest.mark.parametrize(
    "step", [lambda watched: reached(watched, 9.0), lambda watched: missed(watched, 9.0, Contact.LATE)]
)
def test_an_answer_or_an_open_connection_shows_that_a_member_can_be_reached(step):
    walled = heard(missed(Watched(0.0), 1.0, Contact.SILENT), 2.0)

    assert not walled.is_reached
    assert not is_cut_off(step(walled), 99.0, Votes(3, 3, True), WELL, SPREAD_S, CONFIG)


def test_a_port_that_refuses_proves_nothing_until_the_next_heartbeat_had_time_to_come_by_way_of_others():
    refused = unreached(missed(Watched(0.0), 0.1, Contact.REFUSED), 0.2)
    votes = Votes(2, 4, True)

    assert 0.1 + CONFIG.refused_s < 1.5 < HEARTBEAT_S + SPREAD_S < 1.7
    assert judged(refused, 1.5, votes) is Standing.SUSPECT
    assert judged(refused, 1.7, votes) is Standing.DEAD


def test_an_older_incarnation_does_not_replace_a_newer_one():
    assert heard(Watched(0.0, 5), 1.0, 3).incarnation == 5


def test_suspicion_needs_a_missed_exchange_first():
    assert unreached(Watched(0.0), 1.0) == Watched(0.0)


def test_a_port_that_only_refused_once_and_then_was_silent_is_judged_as_silent():
    assert missed(missed(Watched(0.0), 1.0, Contact.REFUSED), 2.0, Contact.SILENT).refused_at is None


@pytest.mark.parametrize(("others", "votes"), [(0, 1), (1, 1), (2, 2), (99, 2)])
def test_so_many_must_agree(others, votes):
    assert votes_needed(others, CONFIG) == votes


def test_health_is_bounded_both_ways():
    health = WELL
    for _ in range(20):
        health = health.worse()
    assert (health.score, health.patience) == (SCORE_MAX, SCORE_MAX + 1)
    for _ in range(20):
        health = health.better()
    assert health == WELL


def test_a_member_is_probed_when_it_missed_or_fell_silent():
    assert not needs_probe(Watched(10.0), 12.0, CONFIG)
    assert needs_probe(Watched(10.0), 13.0, CONFIG)
    assert needs_probe(missed(Watched(10.0), 10.1, Contact.SILENT), 10.2, CONFIG)


def test_a_patience_that_one_lost_answer_uses_up_is_refused():
    with pytest.raises(ConfigError, match="probe_timeout_s < suspicion_s <= suspicion_max_s"):
        FailureDetectionConfig(probe_timeout_s=3.0)


@pytest.mark.parametrize("profile", [ClusterConfig.for_lan, ClusterConfig.for_wan, ClusterConfig.for_tests])
def test_every_profile_can_work(profile):
    config = profile()

    assert config.failure_detection.list_grace_s > config.gossip.interval_s
