"""The failure detector: from a missed reply to a verdict, and how a suspicion is cleared."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import ClusterConfig, FailureDetectionConfig
from dbgrains.core.membership.failure_detector import (
    SCORE_MAX,
    Contact,
    ContactHistory,
    Liveness,
    LocalHealth,
    Votes,
    after_failed_indirect_probes,
    after_failed_probe,
    after_local_pause,
    after_reply,
    after_sign_of_life,
    is_cut_off,
    liveness,
    needs_probe,
    suspicion_s,
    votes_needed,
)
from dbgrains.errors import ConfigError

CONFIG = FailureDetectionConfig()
WELL = LocalHealth()
SPREAD_S = 0.6
HEARTBEAT_S = 1.0


def judged(history: ContactHistory, now: float, votes: Votes, health: LocalHealth = WELL) -> Liveness:
    return liveness(history, now, votes, health, SPREAD_S, HEARTBEAT_S, CONFIG)


def suspect(contact: Contact = Contact.SILENT) -> ContactHistory:
    """Return the history of a member that missed a probe at time 1 and became suspected at time 2."""
    return after_failed_indirect_probes(after_failed_probe(ContactHistory(0.0), 1.0, contact), 2.0)


@pytest.mark.parametrize(
    ("history", "votes", "after_s", "expected"),
    [
        (ContactHistory(0.0), Votes(3, 3, True), 99, Liveness.ALIVE),
        (after_failed_probe(ContactHistory(0.0), 1.0, Contact.SILENT), Votes(3, 3, True), 99, Liveness.ALIVE),
        (suspect(), Votes(2, 2, True), 2.5, Liveness.SUSPECT),
        (suspect(), Votes(2, 2, True), 2.7, Liveness.DEAD),
        (suspect(), Votes(1, 2, True), 99, Liveness.SUSPECT),
        (suspect(), Votes(2, 2, False), 99, Liveness.SUSPECT),
        (suspect(), Votes(1, 1, True), 4.5, Liveness.SUSPECT),
        (suspect(), Votes(1, 1, True), 4.7, Liveness.DEAD),
        (suspect(Contact.REFUSED), Votes(2, 2, True), 0.1, Liveness.DEAD),
        (suspect(Contact.REFUSED), Votes(2, 2, False), 99, Liveness.SUSPECT),
        (suspect(Contact.REFUSED), Votes(1, 2, True), 99, Liveness.SUSPECT),
        (suspect(Contact.REFUSED), Votes(1, 1, True), 0.1, Liveness.DEAD),
        (suspect(Contact.REFUSED), Votes(1, 1, False), 99, Liveness.SUSPECT),
    ],
    ids=[
        "heard of", "missed, others not asked yet", "silent, early", "silent, over", "nobody else suspects it",
        "the smaller part judges nobody", "of two, early", "of two, over", "refused", "refused to the smaller part",
        "refused to one only", "refused to the older of two", "refused to the newer of two",
    ],
)  # fmt: skip
def test_liveness_verdicts(history, votes, after_s, expected):
    assert judged(history, 2.0 + after_s, votes) is expected


@given(
    st.lists(st.sampled_from(["missed", "refused", "unreached", "heard"]), max_size=30),
    st.integers(1, 5),
    st.booleans(),
)
def test_timely_heartbeats_prevent_block(events, voters, majority):
    """An event occurs every half second, and a heartbeat arrives at least every two seconds."""
    history, now, silent = ContactHistory(0.0), 0.0, 0
    for event in events:
        now += 0.5
        silent = 0 if event == "heard" or silent == 3 else silent + 1
        if silent == 0:
            history = after_sign_of_life(history, now)
        elif event == "unreached":
            history = after_failed_indirect_probes(history, now)
        else:
            history = after_failed_probe(history, now, Contact.REFUSED if event == "refused" else Contact.SILENT)
        refused_long = history.refused_at is not None and now - history.refused_at >= CONFIG.refused_s
        if not refused_long:
            assert judged(history, now, Votes(voters, 5, majority)) is not Liveness.DEAD


@given(st.floats(0, 50), st.integers(0, SCORE_MAX), st.sampled_from([Contact.SILENT, Contact.REFUSED]))
def test_longer_timeout_never_hastens_verdict(after_s, score, contact):
    order = [Liveness.ALIVE, Liveness.SUSPECT, Liveness.DEAD]
    votes = Votes(2, 2, True)
    calm = judged(suspect(contact), 2.0 + after_s, votes)
    lagging = judged(suspect(contact), 2.0 + after_s, votes, LocalHealth(score))

    assert order.index(lagging) <= order.index(calm)


@pytest.mark.parametrize(("share", "expected"), [(0.9, Liveness.SUSPECT), (1.1, Liveness.DEAD)])
def test_slow_observer_waits_longer_on_refused_port(share, expected):
    slow = LocalHealth(3)
    refused = suspect(Contact.REFUSED)

    now = refused.refused_at + share * 4 * CONFIG.refused_s

    assert judged(refused, now, Votes(2, 4, True), slow) is expected


@given(st.floats(0, 100), st.floats(0, 100))
def test_local_pause_is_not_blamed_on_peers(after_s, gap_s):
    votes = Votes(2, 2, True)
    awake = liveness(suspect(), 2.0 + after_s, votes, WELL, SPREAD_S, HEARTBEAT_S, CONFIG)

    shifted = after_local_pause(suspect(), gap_s, 2.0 + gap_s)

    # The same scenario, later: a verdict depends on differences of local times only.
    late = liveness(shifted, 2.0 + after_s + gap_s + 1e-6, votes, WELL, SPREAD_S, HEARTBEAT_S, CONFIG)
    assert late is awake or after_s == pytest.approx(suspicion_s(votes, SPREAD_S, CONFIG), abs=1e-4)


def test_pause_shifts_no_timestamp_into_future():
    after_the_pause = after_failed_indirect_probes(
        after_failed_probe(ContactHistory(40.0), 40.0, Contact.REFUSED), 40.0
    )

    assert after_local_pause(after_the_pause, 39.0, 40.0) == after_the_pause


def test_any_message_clears_suspicion():
    again = after_sign_of_life(suspect(Contact.REFUSED), 3.0, incarnation=4)

    assert again == ContactHistory(3.0, 4, unreachable_at=1.0)
    assert judged(again, 99.0, Votes(5, 5, True)) is Liveness.ALIVE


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
def test_long_unreachable_member_fails_despite_heartbeats(contact, votes, after_s, expected):
    walled = ContactHistory(0.0)
    for now in (1.0, 2.0, 3.0):
        walled = after_sign_of_life(after_failed_indirect_probes(after_failed_probe(walled, now, contact), now), now)

    assert judged(walled, 1.0 + after_s, votes) is Liveness.ALIVE
    assert is_cut_off(walled, 1.0 + after_s, votes, WELL, SPREAD_S, CONFIG) is expected
    assert not is_cut_off(walled, 1.0 + after_s, votes, LocalHealth(20), SPREAD_S, CONFIG)


@pytest.mark.parametrize(
    "step", [lambda history: after_reply(history, 9.0), lambda history: after_failed_probe(history, 9.0, Contact.LATE)]
)
def test_reply_or_open_connection_proves_reachability(step):
    walled = after_sign_of_life(after_failed_probe(ContactHistory(0.0), 1.0, Contact.SILENT), 2.0)

    assert not walled.is_reachable
    assert not is_cut_off(step(walled), 99.0, Votes(3, 3, True), WELL, SPREAD_S, CONFIG)


def test_refused_port_waits_for_indirect_heartbeat():
    refused = after_failed_indirect_probes(after_failed_probe(ContactHistory(0.0), 0.1, Contact.REFUSED), 0.2)
    votes = Votes(2, 4, True)

    assert 0.1 + CONFIG.refused_s < 1.5 < HEARTBEAT_S + SPREAD_S < 1.7
    assert judged(refused, 1.5, votes) is Liveness.SUSPECT
    assert judged(refused, 1.7, votes) is Liveness.DEAD


def test_older_incarnation_is_ignored():
    assert after_sign_of_life(ContactHistory(0.0, 5), 1.0, 3).incarnation == 5


def test_suspicion_needs_missed_exchange():
    assert after_failed_indirect_probes(ContactHistory(0.0), 1.0) == ContactHistory(0.0)


def test_port_refused_once_then_silent_is_silent():
    assert (
        after_failed_probe(
            after_failed_probe(ContactHistory(0.0), 1.0, Contact.REFUSED), 2.0, Contact.SILENT
        ).refused_at
        is None
    )


@pytest.mark.parametrize(("others", "votes"), [(0, 1), (1, 1), (2, 2), (99, 2)])
def test_votes_needed(others, votes):
    assert votes_needed(others, CONFIG) == votes


def test_health_score_is_clamped():
    health = WELL
    for _ in range(20):
        health = health.worse()
    assert (health.score, health.multiplier) == (SCORE_MAX, SCORE_MAX + 1)
    for _ in range(20):
        health = health.better()
    assert health == WELL


def test_miss_or_silence_triggers_probe():
    assert not needs_probe(ContactHistory(10.0), 12.0, CONFIG)
    assert needs_probe(ContactHistory(10.0), 13.0, CONFIG)
    assert needs_probe(after_failed_probe(ContactHistory(10.0), 10.1, Contact.SILENT), 10.2, CONFIG)


def test_timeout_must_tolerate_one_lost_reply():
    with pytest.raises(ConfigError, match="probe_timeout_s < suspicion_s <= suspicion_max_s"):
        FailureDetectionConfig(probe_timeout_s=3.0)


@pytest.mark.parametrize("profile", [ClusterConfig.for_lan, ClusterConfig.for_wan, ClusterConfig.for_tests])
def test_every_profile_is_valid(profile):
    config = profile()

    assert config.failure_detection.list_grace_s > config.gossip.interval_s
