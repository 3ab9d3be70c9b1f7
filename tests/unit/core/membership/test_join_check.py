"""Which process stops when a joining process is incompatible with its cluster."""

import pytest

from dbgrains.core.membership.join_check import JoinCheck


def check(refused: str = "", accepted: str = "", joining: str = "") -> JoinCheck:
    made = JoinCheck()
    for member_id in refused:
        made.rejected(member_id, f"refused by {member_id}")
    for member_id in accepted:
        made.accepted(member_id)
    for member_id in joining:
        made.accepted(member_id, joining=True)
    return made


@pytest.mark.parametrize(
    ("refused", "accepted", "earlier", "at_once", "in_the_end"),
    [
        ("", "", "abc", False, False),
        ("a", "", "a", True, True),
        ("a", "", "ab", False, True),
        ("a", "b", "ab", False, False),
        ("ab", "", "abc", True, True),
        ("x", "", "", True, True),
    ],
    ids=["no answer", "the only one", "one of two", "the other accepts it", "most of them", "not listed, as a seed"],
)
def test_join_succeeds_unless_members_reject(refused, accepted, earlier, at_once, in_the_end):
    answers = check(refused, accepted)

    assert (answers.reason_against_joining(earlier, waits=True) is not None) is at_once
    assert (answers.reason_against_joining(earlier, waits=False) is not None) is in_the_end


@pytest.mark.parametrize(
    ("refused", "earlier", "members", "stops"),
    [
        ("a", "abc", "abc", False),
        ("ab", "abc", "abc", True),
        ("a", "abc", "a", True),
        ("x", "", "abc", False),
        ("a", "", "abc", False),
        ("a", "", "a", True),
        ("ab", "", "abc", True),
        ("ax", "abc", "abc", False),
    ],
    ids=[
        "one of three", "most of them", "the others have left", "by a process that is not listed",
        "by one of three that it did not find when it joined", "by the only other one, which it did not find",
        "by most of those that it did not find", "one of three, and one that is not listed",
    ],
)  # fmt: skip
def test_member_stops_only_if_older_majority_rejects(refused, earlier, members, stops):
    assert (check(refused).reason_to_stop(earlier, members) is not None) is stops


@pytest.mark.parametrize(
    ("refused", "accepted", "joining", "waits", "refuses"),
    [
        ("", "", "bc", True, False),
        ("", "", "abc", False, False),
        ("a", "", "bc", False, True),
        ("", "a", "bc", False, False),
        ("a", "b", "c", False, False),
    ],
    ids=["a may refuse it", "all start together", "the only member refuses it", "accepted", "another one accepts it"],
)
def test_concurrent_joiners_cannot_vouch(refused, accepted, joining, waits, refuses):
    answers = check(refused, accepted, joining)

    assert answers.must_wait("abc") is waits
    assert (answers.reason_against_joining("abc", waits=False) is not None) is refuses


def test_acceptance_clears_rejection():
    answers = check("ab")

    answers.accepted("b")

    assert answers.reason_to_stop("abc", "abc") is None


def test_acceptances_do_not_outweigh_a_veto():
    handshakes = check(refused="a", accepted="bc")

    handshakes.vetoed("a is too old")

    assert handshakes.reason_against_joining("abc", waits=True) == "a is too old"
    assert handshakes.reason_to_stop("abc", "abc") == "a is too old"
