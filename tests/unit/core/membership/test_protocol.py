"""One member's protocol state machine: suspicion, refutation, voting and local health."""

from dataclasses import replace

import pytest

from dbgrains.config import ClusterConfig
from dbgrains.core.membership.codec import size_of
from dbgrains.core.membership.failure_detector import SCORE_MAX, Contact
from dbgrains.core.membership.gossip_state import HASHES_END, Delta, Digest, StateEntry, hash_of
from dbgrains.core.membership.heartbeat import GossipKeys, MemberHeartbeat, MemberState
from dbgrains.core.membership.protocol import UNLISTED_MAX, Membership
from dbgrains.core.membership.steps import (
    BlockChanged,
    BlockedByOthers,
    Exchange,
    GossipReply,
    GossipRequest,
    ProbeIndirectly,
    Step,
    SuspicionChanged,
)
from dbgrains.model.topology import Member

CONFIG = ClusterConfig.for_lan()
INTERVAL_S = CONFIG.gossip.interval_s
PROBE_S = CONFIG.failure_detection.probe_timeout_s
MEMBERS = [Member(f"{name}.01{number:024}", f"{name}:1") for number, name in enumerate("abcde")]
ME, B, C, D, E = MEMBERS


def said(member: Member, sequence: int, key: str, value: object) -> Delta:
    return Delta(member.id, sequence - 1, ((key, StateEntry(sequence, value)),))


class ProtocolDriver:
    """The machine of `ME`, and what the others tell it."""

    def __init__(self, *others: Member) -> None:
        self.now = 0.0
        self.machine = Membership("shop", ME.id, CONFIG, draw=lambda below: below - 1, size_of=lambda value: 100)
        self.machine.publish_heartbeat(MemberHeartbeat(ME, MemberState.ACTIVE), self.now)
        self.machine.register(ME, self.now)
        self.machine.listed(others, self.now)

    def hear(self, sender: Member, *deltas: Delta) -> list[Step]:
        return self.machine.on_request(GossipRequest("shop", sender.id, deltas), self.now)[1]

    def tick(self, after_s: float = INTERVAL_S) -> list[Step]:
        self.now += after_s
        return self.machine.tick(self.now, 0.0)

    def miss(self, member: Member, contact: Contact = Contact.SILENT) -> list[Step]:
        return self.machine.on_no_reply(member, contact, self.now)

    def suspect(self, member: Member, contact: Contact = Contact.SILENT) -> None:
        """Nobody reaches it."""
        self.miss(member, contact)
        steps = self.machine.on_indirect_probes(member, [Contact.SILENT], self.now)
        assert SuspicionChanged(member.id, True) in steps

    @property
    def suspects(self) -> object:
        return self.machine.published(ME.id, GossipKeys.SUSPECTS)

    @property
    def own_incarnation(self) -> int:
        beat = self.machine.heartbeat_of(ME.id)
        assert beat is not None
        return beat.incarnation

    def wait(self, seconds: float, *alive: Member) -> list[Step]:
        """Rounds pass, in which these are heard."""
        steps: list[Step] = []
        for _ in range(round(seconds / INTERVAL_S)):
            steps += self.tick()
            for member in alive:
                steps += self.hear(member)
        return steps


def blocked_in(steps: list[Step]) -> list[str]:
    return [step.member_id for step in steps if isinstance(step, BlockChanged) and step.entry.blocked]


class TestRefutation:
    def test_suspect_refutes_with_higher_incarnation(self):
        driver = ProtocolDriver(B, C)

        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {ME.id: 0}))

        assert driver.own_incarnation == 1
        assert driver.machine.health.score == 1, "who is suspected may be slow itself"

    def test_stale_suspicion_needs_no_refutation(self):
        driver = ProtocolDriver(B, C)
        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {ME.id: 4}))

        driver.hear(C, said(C, 1, GossipKeys.SUSPECTS, {ME.id: 3}))

        assert driver.own_incarnation == 5

    def test_implausible_incarnation_is_ignored(self):
        driver = ProtocolDriver(B, C)

        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {ME.id: 2**64 - 1}))

        assert driver.own_incarnation == 0

    def test_later_heartbeats_keep_incarnation(self):
        driver = ProtocolDriver(B, C)
        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {ME.id: 0}))

        driver.machine.publish_heartbeat(MemberHeartbeat(ME, MemberState.ACTIVE), driver.now)

        assert driver.own_incarnation == 1

    def test_indirect_heartbeat_clears_suspicion(self):
        driver = ProtocolDriver(B, C)
        driver.suspect(B)
        assert driver.suspects == {B.id: 0}

        beat = MemberHeartbeat(B, MemberState.ACTIVE, incarnation=1)
        steps = driver.hear(C, said(B, 1, GossipKeys.HEARTBEAT, beat))

        assert SuspicionChanged(B.id, False) in steps
        assert driver.suspects == {}

    def test_refutation_discards_earlier_votes(self):
        driver = ProtocolDriver(B, C, D)
        driver.hear(C, said(C, 1, GossipKeys.SUSPECTS, {B.id: 0}))
        driver.hear(D, said(B, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(B, MemberState.ACTIVE, incarnation=1)))

        driver.suspect(B)
        assert blocked_in(driver.wait(30, C, D)) == []
        steps = driver.hear(C, said(C, 2, GossipKeys.SUSPECTS, {B.id: 1})) + driver.tick()

        assert blocked_in(steps) == [B.id]


class TestVotes:
    def test_single_vote_is_not_enough(self):
        driver = ProtocolDriver(B, C, D)

        driver.suspect(B)

        assert blocked_in(driver.wait(60, C, D)) == []

    def test_unreachable_voter_is_ignored(self):
        driver = ProtocolDriver(B, C, D, E)
        driver.hear(C, said(C, 1, GossipKeys.SUSPECTS, {B.id: 0}))
        driver.suspect(B)
        driver.miss(C)

        assert blocked_in(driver.wait(30, D, E)) == []

    @pytest.mark.parametrize("contact", [Contact.SILENT, Contact.REFUSED])
    def test_minority_blocks_no_member(self, contact):
        driver = ProtocolDriver(B, C, D, E)
        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {C.id: 0, D.id: 0, E.id: 0}))
        for member in (C, D, E):
            driver.suspect(member, contact)

        assert blocked_in(driver.wait(60, B)) == []

    def test_majority_needs_recent_contact(self):
        """A cluster splits, and this member has missed one of the larger part so far."""
        driver = ProtocolDriver(B, C, D, E)
        driver.hear(B, said(B, 1, GossipKeys.SUSPECTS, {C.id: 0}))
        for member in (D, E):
            driver.hear(member)
        driver.tick()
        driver.suspect(C, Contact.REFUSED)

        assert blocked_in(driver.wait(30, B)) == []
        assert blocked_in(driver.wait(1, B, D)) == [C.id]

    @pytest.mark.parametrize("contact", [Contact.SILENT, Contact.REFUSED])
    def test_evicted_member_does_not_judge_silent_peers(self, contact):
        """What it decides would be believed by the others, and taken over by its next incarnation."""
        driver = ProtocolDriver(B)  # one vote is enough

        driver.machine.retire()
        driver.miss(B, contact)

        assert blocked_in(driver.wait(60)) == []

    def test_timely_message_prevents_block(self):
        driver = ProtocolDriver(B, C)
        driver.hear(C, said(C, 1, GossipKeys.SUSPECTS, {B.id: 0}))
        driver.suspect(B)
        steps = driver.wait(CONFIG.failure_detection.suspicion_s - INTERVAL_S, C)

        steps += driver.hear(B) + driver.wait(30, B, C)

        assert blocked_in(steps) == []


class TestReachability:
    """`B` asks `ME` in each round, and no member can connect to it."""

    def rounds(
        self, driver: ProtocolDriver, seconds: float, *alive: Member, contact: Contact = Contact.REFUSED
    ) -> list[Step]:
        steps: list[Step] = []
        for _ in range(round(seconds / INTERVAL_S)):
            driver.miss(B, contact)
            driver.machine.on_indirect_probes(B, [Contact.SILENT], driver.now)
            steps += driver.wait(INTERVAL_S, B, *alive)
        return steps

    def test_member_unreachable_by_all_is_blocked(self):
        driver = ProtocolDriver(B, C)
        driver.hear(C, said(C, 1, GossipKeys.UNREACHED, {B.id: 0}))
        driver.hear(C, said(B, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(B, MemberState.ACTIVE, incarnation=7)))

        steps = self.rounds(driver, 2 * CONFIG.failure_detection.unreachable_s, C)

        [(blocked, entry)] = [(step.member_id, step.entry) for step in steps if isinstance(step, BlockChanged)]
        assert blocked == B.id
        assert "no member can connect to its address b:1" in entry.reason

    def test_member_unreachable_by_one_stays(self):
        driver = ProtocolDriver(B, C)

        assert blocked_in(self.rounds(driver, 60, C)) == []
        assert driver.machine.published(ME.id, GossipKeys.UNREACHED) == {B.id: 0}

    def test_slow_member_with_open_connection_stays(self):
        driver = ProtocolDriver(B, C)
        driver.hear(C, said(C, 1, GossipKeys.UNREACHED, {B.id: 0}))

        assert blocked_in(self.rounds(driver, 60, C, contact=Contact.LATE)) == []

    def test_brief_connect_failure_casts_no_vote(self):
        driver = ProtocolDriver(B, C)

        self.rounds(driver, CONFIG.failure_detection.unreachable_s / 2, C)

        assert not driver.machine.published(ME.id, GossipKeys.UNREACHED)

    def test_reply_retracts_vote(self):
        driver = ProtocolDriver(B, C)
        self.rounds(driver, 2 * CONFIG.failure_detection.unreachable_s, C)

        driver.machine.on_reply(Exchange(B, GossipRequest("shop", ME.id), PROBE_S), GossipReply(), driver.now)

        assert driver.machine.published(ME.id, GossipKeys.UNREACHED) == {}

    def test_isolated_member_blocks_none(self):
        """They all ask it, so it hears of them, and each of them may be well."""
        driver = ProtocolDriver(B, C, D)
        driver.hear(C, said(C, 1, GossipKeys.UNREACHED, {B.id: 0, D.id: 0}))
        steps: list[Step] = []

        for _ in range(100):
            for member in (B, C, D):
                driver.miss(member, Contact.REFUSED)
                driver.machine.on_indirect_probes(member, [Contact.SILENT], driver.now)
            steps += driver.wait(INTERVAL_S, B, C, D)

        assert blocked_in(steps) == []


class TestSlowness:
    def test_late_round_extends_timeouts_temporarily(self):
        driver = ProtocolDriver(B, C)

        def timeout_s(after_s: float) -> float:
            steps = [step for step in driver.tick(after_s) if isinstance(step, Exchange)]
            for ask in steps:
                driver.machine.on_reply(ask, GossipReply(), driver.now)
            (same,) = {ask.timeout_s for ask in steps}
            return same

        assert timeout_s(INTERVAL_S) == PROBE_S
        late, usual = timeout_s(3.0), timeout_s(INTERVAL_S)

        assert (late, usual) == (2 * PROBE_S, PROBE_S)

    def test_timeout_extension_is_limited(self):
        driver = ProtocolDriver(B, C)
        driver.tick()

        for _ in range(3 * SCORE_MAX):
            driver.tick(3.0)

        assert driver.machine.health.score == SCORE_MAX

    def test_local_pause_is_not_blamed_on_peers(self):
        driver = ProtocolDriver(B, C)
        driver.tick()
        driver.hear(C, said(C, 1, GossipKeys.SUSPECTS, {B.id: 0}))
        driver.suspect(B)

        assert blocked_in(driver.tick(600.0)) == []

    @pytest.mark.parametrize("contacts", [[Contact.RESPONDED, Contact.SILENT], [None, Contact.SILENT]])
    def test_unconfirmed_miss_lowers_own_health(self, contacts):
        driver = ProtocolDriver(B, C, D, E)
        driver.miss(B)

        driver.machine.on_indirect_probes(B, contacts, driver.now)

        assert driver.machine.health.score == 1

    def test_indirect_probes_precede_suspicion(self):
        driver = ProtocolDriver(B, C, D, E)

        (asked,) = [step for step in driver.miss(B) if isinstance(step, ProbeIndirectly)]

        assert {helper.id for helper in asked.helpers} == {C.id, D.id, E.id}
        assert driver.suspects is None
        assert SuspicionChanged(B.id, True) not in driver.machine.on_indirect_probes(B, [Contact.RESPONDED], driver.now)


class TestReplies:
    def test_blocked_member_is_notified_by_peer(self):
        driver = ProtocolDriver(B, C)
        driver.machine.block(B.id, "by hand", driver.now, 0.0)

        reply, steps = driver.machine.on_request(GossipRequest("shop", B.id), driver.now)

        assert reply == GossipReply(refused=f"{B.id} was blocked by {ME.id}: by hand", blocked=True)
        assert steps == []
        ask = Exchange(C, GossipRequest("shop", ME.id), PROBE_S)
        assert driver.machine.on_reply(ask, reply, driver.now) == [BlockedByOthers(reply.refused)]

    def test_late_gossip_does_not_revive_blocked_member(self):
        driver = ProtocolDriver(B, C)
        driver.machine.block(B.id, "by hand", driver.now, 0.0)

        beat = MemberHeartbeat(B, MemberState.ACTIVE, incarnation=9)
        driver.hear(C, said(B, 1, GossipKeys.HEARTBEAT, beat))

        assert B.id not in driver.machine.view
        assert driver.machine.heartbeat_of(B.id) is None

    def test_unlisted_members_are_limited(self):
        driver = ProtocolDriver(B, C)

        for number in range(2 * UNLISTED_MAX):
            driver.hear(B, Delta(f"stranger.{number}", 0, (("key", StateEntry(1, "value")),)))
        driver.hear(B, said(C, 1, "key", "value"))

        assert len(driver.machine.state) <= UNLISTED_MAX + len(driver.machine.view) + 1
        assert driver.machine.published(C.id, "key") == "value", "who is listed is no stranger"

    def test_reply_has_only_missing_entries_own_first(self):
        driver = ProtocolDriver(B, C)
        for member in (C, D, E):
            driver.hear(C, said(member, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(member, MemberState.ACTIVE)))
        other = Membership("shop", B.id, CONFIG, draw=lambda below: 0, size_of=lambda value: 100)
        other.listed([ME], 0.0)
        (ask,) = [step for step in other.tick(0.0, 0.0) if isinstance(step, Exchange)]

        reply, _ = driver.machine.on_request(ask.request, driver.now)
        other.on_reply(ask, reply, 0.0)
        (again,) = [step for step in other.tick(INTERVAL_S, 0.0) if isinstance(step, Exchange) and step.member == ME]
        second, _ = driver.machine.on_request(again.request, driver.now)

        assert reply.deltas[0].owner == ME.id
        assert {item.owner for item in reply.deltas} == {ME.id, C.id, D.id, E.id}
        assert second.deltas == ()

    def test_client_gets_deltas_but_no_requests(self):
        driver = ProtocolDriver(B, C)

        unknown_here = Digest(0, HASHES_END, (hash_of(D.id),), (7,))
        reply = driver.machine.on_client_request(GossipRequest("shop", "client.1", digest=unknown_here))

        assert [item.owner for item in reply.deltas] == [ME.id]
        assert reply.wanted == ()

    def test_unsent_request_is_retried_next_round(self):
        driver = ProtocolDriver(B)
        question = driver.machine._gossip._size_of
        driver.machine._gossip._size_of = lambda value: 1 // 0
        with pytest.raises(ZeroDivisionError):
            driver.tick()
        driver.machine._gossip._size_of = question

        asked = [step.member for step in driver.tick() if isinstance(step, Exchange)]

        assert asked == [B]

    def test_acked_delta_is_resent_only_after_failure(self):
        driver = ProtocolDriver(B)

        def request() -> GossipRequest:
            (ask,) = [step for step in driver.tick() if isinstance(step, Exchange)]
            self.ask = ask
            return ask.request

        assert request().deltas
        driver.machine.on_reply(self.ask, GossipReply(), driver.now)
        assert [item.entries for item in request().deltas if item.entries] == []
        driver.machine.on_no_reply(B, Contact.SILENT, driver.now)
        assert [item.since for item in request().deltas if item.entries] == [0]

    def test_leave_is_broadcast_immediately(self):
        driver = ProtocolDriver(B, C, D)
        leaving = replace(MemberHeartbeat(ME), state=MemberState.LEAVING)
        driver.machine.publish_heartbeat(leaving, driver.now)

        told = driver.machine.announcements()

        assert {tell.member.id for tell in told} == {B.id, C.id, D.id}


class TestUnreachable:
    def test_two_misses_mark_unreachable_until_reply(self):
        driver = ProtocolDriver(B, C, D)
        seen = []

        for _ in range(2):
            driver.miss(B)
            driver.machine.on_indirect_probes(B, [Contact.RESPONDED], driver.now)
            seen.append(driver.machine.unreachable)
        driver.machine.on_reply(Exchange(B, GossipRequest("shop", ME.id), PROBE_S), GossipReply(), driver.now)

        assert seen == [frozenset(), {B.id}], "others reach it, so it is not suspected"
        assert driver.machine.unreachable == frozenset()

    def test_incoming_gossip_does_not_prove_reachability(self):
        driver = ProtocolDriver(B, C, D)
        driver.miss(B)
        driver.miss(B)

        driver.hear(B)
        driver.hear(C, said(B, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(B, MemberState.ACTIVE)))

        assert driver.machine.unreachable == {B.id}

    def test_globally_unreachable_is_marked_until_removal(self):
        driver = ProtocolDriver(B, C, D)

        driver.suspect(B)
        suspected = driver.machine.unreachable
        driver.machine.block(B.id, "by hand", driver.now, 0.0)

        assert suspected == {B.id}
        assert driver.machine.unreachable == frozenset()


@pytest.mark.parametrize(
    ("own", "other", "gives_way"),
    [
        ([B], [C, D, E], True),
        ([B, C], [D, E], False),
        ([B], [C, D], False),
        ([B], [Member("older.00", "older:1"), C], True),
        ([B], [Member("older.00", "older:1")], False),
        ([B], [B, C, D, E], False),
        ([], [], False),
    ],
    ids=[
        "smaller", "larger", "half with the oldest", "half without it", "against a single older one",
        "against a part that counts on one of ours", "against an older release",
    ],
)  # fmt: skip
def test_smaller_side_yields_on_mutual_block(own, other, gives_way: bool):
    assert ProtocolDriver(*own).machine.loses_split_to({member.id for member in other}) is gives_way


def test_own_side_needs_two_way_contact():
    driver = ProtocolDriver(B, C, D)
    driver.hear(B)
    driver.hear(C)

    driver.miss(C)

    assert driver.machine.partition_side == {ME.id, B.id}


def test_published_blocks_fit_small_message():
    config = replace(CONFIG, gossip=replace(CONFIG.gossip, message_bytes_max=16 * 1024))
    machine = Membership("shop", ME.id, config, draw=lambda below: 0, size_of=size_of)

    for number in range(500):
        machine.block(f"gone.01{number:024}", "it does not answer " * 10, 0.0, wall=number)

    published = machine.published(ME.id, GossipKeys.BLOCKED)
    assert size_of(published) <= config.gossip.message_bytes_max
    assert published[-1][0] == f"gone.01{499:024}"


@pytest.mark.parametrize("has_heard_it", [False, True])
def test_departed_entries_spread_only_after_direct_contact(has_heard_it):
    driver = ProtocolDriver(B)
    if has_heard_it:
        driver.hear(C, said(C, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(C, MemberState.LEFT)))
    driver.hear(B, said(C, 1, GossipKeys.HEARTBEAT, MemberHeartbeat(C, MemberState.LEFT)))
    driver.wait(10, B)

    reply, _ = driver.machine.on_request(GossipRequest("shop", D.id, (), Digest(0, HASHES_END, (), ())), driver.now)

    assert (C.id in [deltas.owner for deltas in reply.deltas]) is has_heard_it
