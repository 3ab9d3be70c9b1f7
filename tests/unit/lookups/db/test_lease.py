"""The lease state machine: how timely, late and missing renewals affect a member's activations."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.config import LAPSED_WAIT_S, LeaseConfig
from dbgrains.lookups.db import lease as decide
from dbgrains.lookups.db.lease import (
    NEVER,
    Busy,
    Confirmed,
    DropAll,
    Era,
    Forfeited,
    LeaseCode,
    LeaseReply,
    Lost,
    Mode,
    Ownership,
    Phase,
    ReassertCode,
    Rejoin,
    Restore,
    ShardLease,
    Unconfirmed,
    Unverified,
    Verdict,
    Verify,
    may_run_until,
    mode_of,
    renewed,
    verdict,
)

CONFIG = LeaseConfig()  # ttl 5, renew 0.75, margin 1.25, gap 1.1, quarantine 8
DB = 1_700_000_000.0  # the database's clock minus ours


def reply(
    at: float, code: LeaseCode = LeaseCode.OK, *, generation: int = 1, open_in: float = -100.0, ttl_s: float = 5.0
) -> LeaseReply:
    """Return a reply that the database sent when the member's clock showed `at`."""
    return LeaseReply(code, now=DB + at, expires_at=DB + at + ttl_s, open_at=DB + at + open_in, generation=generation)


def joined(at: float = 100.0) -> ShardLease:
    return renewed(ShardLease(), at, reply(at), at, CONFIG).lease


def ownerships(lease: ShardLease) -> list[Ownership]:
    return [era.ownership for era in (*lease.past, lease.current)]


# --- the lease itself


def test_running_and_claiming_need_lease():
    lease = ShardLease()

    assert may_run_until(lease, lease.current) == NEVER
    assert decide.reason_not_to_claim(lease, 0.0) is not None


def test_lease_starts_at_send_time():
    step = renewed(ShardLease(), 100.0, reply(100.3), 100.6, CONFIG)

    assert step.lease.phase is Phase.LEASED
    assert step.lease.valid_until == 100.0 + 5.0 - 1.25
    assert step.actions == ()


def test_shorter_granted_ttl_applies():
    step = renewed(ShardLease(), 100.0, reply(100.0, ttl_s=3.0), 100.0, CONFIG)

    assert step.lease.valid_until == 100.0 + 3.0 - 1.25


def test_timely_renewal_only_extends_expiry():
    lease = joined(100.0)

    step = renewed(lease, 100.75, reply(100.75), 100.76, CONFIG)

    assert step.actions == ()
    assert step.lease.current == lease.current
    assert step.lease.past == ()
    assert step.lease.valid_until == 100.75 + 3.75


def test_missed_renewals_only_stop_claims():
    lease = decide.failed(joined(100.0))
    assert decide.reason_not_to_claim(lease, 101.0) is None

    lease = decide.failed(lease)

    assert "did not answer" in str(decide.reason_not_to_claim(lease, 101.0))
    assert may_run_until(lease, lease.current) == 103.75


def test_lapse_stops_claims():
    assert "in time" in str(decide.reason_not_to_claim(joined(100.0), 103.75))


def test_renewals_keep_interval_and_retry_sooner():
    lease = joined(100.0)

    assert decide.next_attempt_at(lease, 100.4, CONFIG) == 100.75
    assert decide.next_attempt_at(decide.failed(lease), 101.0, CONFIG) == pytest.approx(101.1875)


def test_largest_token_is_tracked():
    lease = renewed(ShardLease(), 1.0, replace(reply(1.0), token_floor=70), 1.0, CONFIG).lease

    assert decide.observed(lease, 90).token_seen == 90
    assert decide.observed(lease, 50).token_seen == 70


def test_token_seen_during_renewal_is_tracked():
    lease = decide.observed(joined(100.0), 90)

    lease = renewed(lease, 100.75, replace(reply(100.75), token_floor=70), 100.8, CONFIG).lease

    assert lease.token_seen == 90


@pytest.mark.parametrize("code", [LeaseCode.KILLED, LeaseCode.SWEPT, LeaseCode.DUPLICATE])
def test_revoked_incarnation_never_runs_again(code: LeaseCode):
    step = renewed(joined(100.0), 100.75, reply(100.75, code), 100.8, CONFIG)

    assert isinstance(step.actions[0], Lost)
    assert step.lease.phase is Phase.ENDED
    assert all(may_run_until(step.lease, era) == NEVER for era in (*step.lease.past, step.lease.current))
    assert decide.reason_not_to_claim(step.lease, 100.8) is not None
    assert renewed(step.lease, 101.0, reply(101.0), 101.0, CONFIG).lease == step.lease


def test_unknown_member_rejoins_before_deciding():
    lease = joined(100.0)

    step = renewed(lease, 100.75, reply(100.75, LeaseCode.LOST_DATA, generation=2), 100.8, CONFIG)

    assert step.actions == (Rejoin(),)
    assert step.lease == lease


# --- R1: a lapse


@pytest.mark.parametrize(("now", "code"), [(103.75, LeaseCode.OK), (200.0, LeaseCode.OK), (101.0, LeaseCode.REVIVED)])
def test_r1_lapse_requires_verification(now: float, code: LeaseCode):
    step = renewed(joined(100.0), now - 0.1, reply(now - 0.1, code), now, CONFIG)

    assert step.actions == (Verify(),)
    ended, current = step.lease.past[0], step.lease.current
    assert ended.ownership == Unverified(since=now)
    assert may_run_until(step.lease, ended) == NEVER
    assert mode_of(ended, now, CONFIG) is Mode.VERIFY
    assert may_run_until(step.lease, current) == step.lease.valid_until


def test_lapse_alone_needs_no_orphan_scan():
    step = renewed(joined(100.0), 110.0, reply(110.0), 110.0, CONFIG)

    assert not step.lease.reconciling
    assert not decide.is_settled(step.lease)


# --- R4: data loss under a valid lease


def test_r4_grains_run_until_margin_after_data_loss():
    step = renewed(joined(100.0), 100.75, reply(100.75, LeaseCode.REGEN, generation=2, open_in=8.0), 100.8, CONFIG)

    ended = step.lease.past[0]
    confirm_by = 100.0 + 8.0 - 1.25  # measured from the previous renewal, which preceded the data loss
    assert step.actions == (Restore(pytest.approx(confirm_by)),)
    assert isinstance(ended.ownership, Unconfirmed)
    assert may_run_until(step.lease, ended) == step.lease.valid_until
    assert mode_of(ended, 101.0, CONFIG) is Mode.RESTORE
    assert step.lease.reconciling


def test_r4_expired_row_in_snapshot_is_not_lapse():
    step = renewed(joined(100.0), 100.75, reply(100.75, LeaseCode.REVIVED, generation=2, open_in=8.0), 100.8, CONFIG)

    assert isinstance(step.actions[0], Restore)


def test_r4_renewal_does_not_extend_confirm_by():
    lease = renewed(
        joined(100.0), 100.75, reply(100.75, LeaseCode.REGEN, generation=2, open_in=8.0), 100.8, CONFIG
    ).lease
    at = 100.75
    while at < 106.0:
        at += 0.75
        lease = renewed(lease, at, reply(at, generation=2, open_in=108.75 - at), at, CONFIG).lease
    assert may_run_until(lease, lease.past[0]) == pytest.approx(106.75)
    assert lease.valid_until > 109

    lease = renewed(lease, 107.0, reply(107.0, generation=2, open_in=1.75), 107.0, CONFIG).lease

    assert lease.past[0].ownership == Unverified(since=107.0)
    assert may_run_until(lease, lease.past[0]) == NEVER


def test_early_shard_opening_shortens_window():
    lease = renewed(
        joined(100.0), 100.75, reply(100.75, LeaseCode.REGEN, generation=2, open_in=8.0), 100.8, CONFIG
    ).lease

    lease = renewed(lease, 101.5, reply(101.5, generation=2, open_in=3.0), 101.6, CONFIG).lease

    assert may_run_until(lease, lease.past[0]) == pytest.approx(101.5 + 3.0 - 1.25)


def test_forward_clock_jump_shortens_window():
    lease = renewed(
        joined(100.0), 100.75, reply(100.75, LeaseCode.REGEN, generation=2, open_in=8.0), 100.8, CONFIG
    ).lease
    before = lease.past[0].ownership
    stepped = reply(103.5, generation=2, open_in=8.0)  # the database's clock jumped 2 s, opening a gap window

    lease = renewed(lease, 101.5, stepped, 101.5, CONFIG).lease

    after = lease.past[0].ownership
    assert isinstance(before, Unconfirmed)
    assert isinstance(after, Unconfirmed)
    assert after.confirm_by == pytest.approx(before.confirm_by - 2.0)
    assert after.confirm_by_max == pytest.approx(before.confirm_by_max - 2.0)


def test_gap_window_does_not_cover_unconfirmed_grains():
    step = renewed(joined(100.0), 101.9, reply(101.9, LeaseCode.REGEN, generation=2, open_in=8.0), 101.9, CONFIG)

    assert step.actions == (Restore(pytest.approx(100.0 + 8.0 - 1.25)),)


def test_second_data_loss_renews_window_unless_busy():
    lease = renewed(joined(100.0), 100.75, reply(100.75, generation=2, open_in=8.0), 100.8, CONFIG).lease
    window = lease.past[0].ownership
    assert isinstance(window, Unconfirmed)
    lease, busy = decide.busy_era(lease, window, 101.0)

    lease = renewed(lease, 101.5, reply(101.5, generation=3, open_in=8.0), 101.6, CONFIG).lease

    confirm_by = pytest.approx(100.75 + 8.0 - 1.25)
    assert [type(one) for one in ownerships(lease)] == [Unconfirmed, Busy, Unconfirmed, Confirmed]
    assert all(one.confirm_by == confirm_by for one in ownerships(lease)[:3])  # type: ignore[union-attr]
    assert may_run_until(lease, lease.past[1]) == NEVER
    assert lease.past[1].number == busy.number


# --- R2: a lapse and data loss together


def test_r2_lapse_with_data_loss_drops_everything():
    step = renewed(joined(100.0), 110.0, reply(110.0, LeaseCode.REGEN, generation=2, open_in=8.0), 110.0, CONFIG)

    assert isinstance(step.actions[0], DropAll)
    assert isinstance(step.lease.past[0].ownership, Forfeited)
    assert mode_of(step.lease.past[0], 110.0, CONFIG) is Mode.DROP
    assert step.lease.reconciling


@pytest.mark.parametrize("reason", ["past its confirm_by", "not verified since a lapse"])
def test_r2_lapsed_era_is_dropped_at_next_data_loss(reason: str):
    if reason == "past its confirm_by":
        early = reply(100.75, generation=2, open_in=2.0)
        lease = renewed(joined(100.0), 100.75, early, 100.75, CONFIG).lease  # confirm_by 101.5
    else:
        lease = renewed(joined(90.0), 101.0, reply(101.0), 101.0, CONFIG).lease

    step = renewed(lease, 102.0, reply(102.0, generation=3, open_in=8.0), 102.0, CONFIG)

    assert isinstance(step.lease.past[0].ownership, Forfeited)
    assert isinstance(step.lease.past[1].ownership, Unconfirmed)  # granted later, so its lease never lapsed


# --- R3, R5: how an era is settled


ENDED_AT = 100.0


@pytest.mark.parametrize(
    ("ownership", "now", "mode"),
    [
        (Confirmed(), 101.0, Mode.VERIFY),
        (Unconfirmed(105.0, 120.0), 104.9, Mode.RESTORE),
        (Unconfirmed(105.0, 120.0), 105.0, Mode.VERIFY),
        (Busy(105.0, 120.0, since=100.0), 104.9, Mode.RESTORE),
        (Busy(105.0, 120.0, since=100.0), 105.0, Mode.VERIFY),
        (Busy(130.0, 140.0, since=100.0), 116.1, Mode.DROP),
        (Unverified(since=100.0), 115.9, Mode.VERIFY),
        (Unverified(since=100.0), 116.1, Mode.DROP),
        (Forfeited("gone"), 100.0, Mode.DROP),
    ],
)
def test_r3_r5_request_depends_on_ownership_and_time(ownership: Ownership, now: float, mode: Mode):
    assert mode_of(Era(1, ownership, ended_at=ENDED_AT), now, CONFIG) is mode


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (ReassertCode.MINE, Verdict.KEEP),
        (ReassertCode.RESTORED, Verdict.KEEP),
        (ReassertCode.BUSY, Verdict.WAIT),
        (ReassertCode.LOST, Verdict.DROP),
    ],
)
def test_reassertion_reply_decides_activation(code: ReassertCode, expected: Verdict):
    assert verdict(code) is expected


def test_busy_activations_share_era_per_window():
    lease = renewed(joined(100.0), 100.75, reply(100.75, generation=2, open_in=8.0), 100.8, CONFIG).lease
    window = lease.past[0].ownership
    assert isinstance(window, Unconfirmed)

    once, first = decide.busy_era(lease, window, 101.0)
    twice, second = decide.busy_era(once, window, 102.0)

    assert first == second
    assert once == twice
    assert first.number not in {lease.current.number, lease.past[0].number}


# --- R8: the extended quarantine


def test_r8_unfinished_reassertion_extends_window():
    lease = renewed(joined(100.0), 100.75, reply(100.75, generation=2, open_in=8.0), 100.8, CONFIG).lease

    lease = renewed(lease, 104.0, reply(104.0, generation=2, open_in=5.0), 104.0, CONFIG, extends_quarantine=True).lease
    stretched = renewed(
        lease, 105.0, reply(105.0, generation=2, open_in=5.0), 105.0, CONFIG, extends_quarantine=True
    ).lease

    assert may_run_until(stretched, stretched.past[0]) == pytest.approx(105.0 + 5.0 - 1.25)


def test_r8_extension_is_limited_to_three_quarantines():
    lease = renewed(joined(100.0), 100.75, reply(100.75, generation=2, open_in=8.0), 100.8, CONFIG).lease
    at = 100.75
    while at < 130.0:
        at += 0.75
        lease = renewed(lease, at, reply(at, generation=2, open_in=5.0), at, CONFIG, extends_quarantine=True).lease

    assert isinstance(lease.past[0].ownership, Unverified)
    assert lease.past[0].ownership.since <= 100.0 + 3 * 8.0


def test_r8_only_current_generation_can_be_in_flight():
    lease = joined()
    before = replace(reply(100.8), token_floor=50)
    broken = replace(reply(101.6, generation=2), token_floor=1_050)

    lease = renewed(lease, 100.8, before, 100.8, CONFIG).lease
    assert decide.may_be_of_this_generation(lease, 50)
    lease = renewed(lease, 101.6, broken, 101.6, CONFIG).lease

    assert not decide.may_be_of_this_generation(lease, 1_050)
    assert decide.may_be_of_this_generation(lease, 1_051)


def test_rejection_starts_after_lapse_during_outage():
    lease = decide.failed(joined())
    assert decide.rejects_at(lease) == float("inf")  # one failure may be a bad connection

    away = decide.failed(lease)

    assert decide.rejects_at(away) == away.valid_until + LAPSED_WAIT_S
    back = renewed(away, 110.0, reply(110.0), 110.0, CONFIG).lease
    assert decide.rejects_at(back) == float("inf")


def test_reconciliation_is_per_generation():
    lease = renewed(joined(100.0), 100.75, reply(100.75, generation=2, open_in=8.0), 100.8, CONFIG).lease

    assert decide.reconciled(lease, 1).reconciling
    assert not decide.reconciled(lease, 2).reconciling


def test_retiring_past_eras_settles_lease():
    lease = renewed(joined(100.0), 110.0, reply(110.0), 110.0, CONFIG).lease

    assert decide.is_settled(decide.retired(lease, lease.past[0].number))


# --- properties

delays = st.floats(0.0, 0.6)
rounds = st.lists(
    st.tuples(
        st.floats(0.0, 3.0),  # delay before the renewal
        delays,  # request latency
        delays,  # reply latency
        st.sampled_from(["answered", "reply lost", "request lost"]),
        st.booleans(),  # data loss just before the renewal
    ),
    max_size=25,
)
RATE_ERROR_MAX = (CONFIG.margin_s - 0.5) / CONFIG.ttl_s  # the largest clock drift that leases assume


@given(rounds=rounds, rate=st.floats(1 - RATE_ERROR_MAX, 1 + RATE_ERROR_MAX))
def test_member_is_suspended_before_any_takeover(rounds: list[tuple[float, float, float, str, bool]], rate: float):
    """
    Goal: an era must never run once its records can be granted to another member.
    Method: a model database with its own clock tracks a lease row and a quarantine, and some renewals are lost. None of
    our records can be granted while the row is valid, and no record at all during the quarantine after data loss. After
    each round, every era that may run locally must expire before both periods have ended.
    """
    true, row_ends, opens, generation = 0.0, 0.0, -1.0, 1
    lease = ShardLease()
    for pause_s, there_s, back_s, fate, breaks in rounds:
        true += pause_s
        if breaks and lease.phase is not Phase.NEW:
            generation, opens = generation + 1, true + CONFIG.quarantine_s
        sent_at = true * rate
        true += there_s
        if fate == "request lost":
            lease = decide.failed(lease)
            continue
        revived = lease.phase is not Phase.NEW and row_ends <= true
        row_ends = true + CONFIG.ttl_s
        answer = LeaseReply(
            LeaseCode.REVIVED if revived else LeaseCode.OK,
            now=DB + true,
            expires_at=DB + row_ends,
            open_at=DB + opens,
            generation=generation,
        )
        true += back_s
        if fate == "reply lost":
            lease = decide.failed(lease)
            continue
        lease = renewed(lease, sent_at, answer, true * rate, CONFIG).lease

        assert lease.valid_until <= sent_at + CONFIG.ttl_s - CONFIG.margin_s
        for era in (*lease.past, lease.current):
            until = may_run_until(lease, era)
            if until > true * rate:
                assert until / rate < row_ends
            if isinstance(era.ownership, Unconfirmed) and until > true * rate:
                assert until / rate < opens


@given(rounds=rounds)
def test_verify_only_never_becomes_restorable(rounds: list[tuple[float, float, float, str, bool]]):
    now, generation = 100.0, 1
    lease = joined(now)
    doomed: set[int] = set()
    for pause_s, there_s, back_s, _, breaks in rounds:
        generation += breaks
        sent_at = now + pause_s
        now = sent_at + there_s + back_s
        answer = reply(sent_at + there_s, generation=generation, open_in=8.0 if breaks else -1.0)

        lease = renewed(lease, sent_at, answer, now, CONFIG).lease

        for era in lease.past:
            if era.number in doomed:
                assert mode_of(era, now, CONFIG) is not Mode.RESTORE
                assert may_run_until(lease, era) == NEVER
        doomed |= {era.number for era in lease.past if isinstance(era.ownership, Unverified | Forfeited)}


@given(rounds=rounds)
def test_exactly_one_era_takes_grants(rounds: list[tuple[float, float, float, str, bool]]):
    now, generation = 100.0, 1
    lease = joined(now)
    for pause_s, there_s, back_s, _, breaks in rounds:
        generation += breaks
        sent_at = now + pause_s
        now = sent_at + there_s + back_s
        lease = renewed(lease, sent_at, reply(sent_at + there_s, generation=generation, open_in=8.0), now, CONFIG).lease

        assert lease.current.ownership == Confirmed()
        assert all(not isinstance(era.ownership, Confirmed) for era in lease.past)
        numbers = [era.number for era in (*lease.past, lease.current)]
        assert len(set(numbers)) == len(numbers)
        assert lease.valid_until == sent_at + CONFIG.ttl_s - CONFIG.margin_s


@pytest.mark.parametrize(
    ("ownership", "until"),
    [
        (Confirmed(), 15.0),
        (Unconfirmed(confirm_by=3.0, confirm_by_max=9.0), 8.0),
        (Unconfirmed(confirm_by=30.0, confirm_by_max=90.0), 15.0),
        (Unverified(since=4.0), 9.0),
        (Busy(confirm_by=30.0, confirm_by_max=90.0, since=1.0), NEVER),
        (Forfeited("gone"), NEVER),
    ],
    ids=lambda value: type(value).__name__ if not isinstance(value, float) else f"{value:g}",
)
def test_leniency_covers_only_unknown_ownership(ownership: Ownership, until: float):
    lease = ShardLease(phase=Phase.LEASED, valid_until=10.0)

    assert decide.may_run_leniently_until(lease, Era(1, ownership), 5.0) == until
    assert decide.may_run_leniently_until(lease, Era(1, ownership), 0.0) >= may_run_until(lease, Era(1, ownership))
    assert decide.may_run_leniently_until(decide.ended(lease, "over"), Era(1, ownership), 5.0) == NEVER
