"""A member gets no grains at first if several predecessors at its address have failed."""

from dbgrains.core.membership.flapping import LOSSES_MIN, LOSSES_WITHIN_S, PROBATION_S, FlappingMembers
from dbgrains.model.topology import Member


def lose(flapping: FlappingMembers, times: int, *, every_s: float = 20.0) -> float:
    """Record repeated failures of a member, and return the time after them."""
    for number in range(times):
        member = Member(f"m.{number}", "10.0.0.1:1")
        flapping.joined(member, number * every_s)
        flapping.lost(member, (number + 0.5) * every_s)
    return times * every_s


def test_flapping_member_waits_for_grains():
    flapping = FlappingMembers()
    now = lose(flapping, LOSSES_MIN)

    assert flapping.joined(Member("m.9", "10.0.0.1:1"), now) == PROBATION_S

    assert flapping.ids(now + PROBATION_S - 1) == {"m.9"}
    assert flapping.ids(now + PROBATION_S) == frozenset()


def test_delay_grows_with_each_failure():
    flapping = FlappingMembers()
    now = lose(flapping, LOSSES_MIN + 1)

    assert flapping.joined(Member("m.9", "10.0.0.1:1"), now) == 2 * PROBATION_S


def test_other_addresses_and_old_failures_are_ignored():
    flapping = FlappingMembers()
    now = lose(flapping, LOSSES_MIN)

    assert not flapping.joined(Member("n.1", "10.0.0.2:1"), now)
    assert not flapping.joined(Member("m.9", "10.0.0.1:1"), now + LOSSES_WITHIN_S)


def test_rare_failure_is_not_flapping():
    flapping = FlappingMembers()
    now = lose(flapping, 10, every_s=LOSSES_WITHIN_S / 2)

    assert not flapping.joined(Member("m.99", "10.0.0.1:1"), now)
