"""The membership view combines the provider's list with the members' gossip."""

import pytest

from dbgrains.core.membership.failure_detector import ContactHistory
from dbgrains.core.membership.heartbeat import MemberHeartbeat, MemberState
from dbgrains.core.membership.protocol import Peer, members_of
from dbgrains.model.topology import Member, is_older
from tests.unit.core.membership.state_diagram import STATE_CHANGES

ME = Member("me.01AAA", "me:1")
X, Y = Member("x.01BBB", "x:1"), Member("y.01CCC", "y:1")
NOW, GRACE_S = 100.0, 2.0


def seen(*, me=ME, listed=(), said=(), last_seen_at=None, suspected_at=None, proven=(), blocked=()):
    contact = ContactHistory(NOW if last_seen_at is None else last_seen_at, suspected_at=suspected_at)
    peers = {beat.member.id: Peer(contact, beat, is_confirmed=beat.member.id in proven) for beat in said}
    members = members_of(me, {m.id: m for m in listed}, peers, blocked, now=NOW, grace_s=GRACE_S)
    return {m.id for m in members}


def says(member, state=MemberState.ACTIVE):
    return MemberHeartbeat(member, state)


def test_registered_member_always_sees_itself():
    assert seen(listed=[X]) == {ME.id, X.id}
    assert seen(me=None, listed=[X]) == {X.id}


def test_blocked_incarnation_is_excluded():
    assert seen(listed=[X, Y], said=[says(X)], proven=[X.id], blocked=[X.id]) == {ME.id, Y.id}


@pytest.mark.parametrize(
    ("options", "is_member"),
    [
        ({"proven": [X.id]}, True),
        ({"proven": [X.id], "last_seen_at": NOW - GRACE_S - 0.1}, False),
        ({"proven": [X.id], "suspected_at": NOW - 0.1}, False),
        ({"proven": []}, False),
    ],
    ids=["heard of just now", "too long ago", "suspected", "only a rumour"],
)
def test_unlisted_member_stays_while_gossiping(options, is_member):
    assert (X.id in seen(said=[says(X)], **options)) is is_member


@pytest.mark.parametrize("state", list(MemberState))
def test_announced_leave_overrides_list(state):
    leaves = state in (MemberState.LEAVING, MemberState.LEFT)

    assert (X.id in seen(listed=[X], said=[says(X, state)])) is not leaves


def test_newer_incarnation_wins_address():
    old, new = Member("x.01AAA", "h:1"), Member("y.01BBB", "h:1")

    assert seen(me=None, listed=[new, old]) == {new.id}
    assert seen(me=None, listed=[old, new]) == {new.id}
    assert is_older(old.id, new.id)


def test_own_address_is_exclusive():
    rival = Member("z.01ZZZ", ME.address)

    assert seen(listed=[rival]) == {ME.id}


def test_leaving_is_irreversible():
    assert STATE_CHANGES[MemberState.LEFT] == ()
    assert set(STATE_CHANGES) == set(MemberState)
    assert all(MemberState.JOINING not in after for after in STATE_CHANGES.values())
