"""Each identity has one owner per view, which serves it only when no other member can."""

import time
from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dbgrains.lookups.handover.rules import VIEWS_MAX, Ownership, Tenure, install, next_token, with_report_from
from dbgrains.model.placement import Rendezvous
from dbgrains.model.topology import NO_VIEW, Member, Topology, View
from tests.support.parameters import thorough_after_first

NAMES = ["a", "b", "c", "d", "e"]
IDENTITIES = [str(number) for number in range(40)]


def member(name: str, *, kinds: str = "user", weight: str | None = None) -> Member:
    return Member(name, f"{name}:1", frozenset(kinds.split()), {"weight": weight} if weight else {})


def view(number: int, names: str | list[str]) -> View:
    return View(number, Topology(member(name) for name in names))


def others(v: View, me: str) -> frozenset[str]:
    return frozenset(m.id for m in v.others(me))


def tenure(me: str) -> Tenure:
    return Tenure(me, Ownership(NO_VIEW))


def settled(t: Tenure) -> set[str]:
    return {identity for identity in IDENTITIES if t.settled("user", identity)}


def owned(t: Tenure) -> set[str]:
    return {identity for identity in IDENTITIES if t.owns("user", identity)}


# --- balance ----------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("count", thorough_after_first([3, 4, 8, 16, 32, 64], 5))
def test_imbalance_is_at_most_15_percent(count: int):
    """Uses 10,000 identities, or more if random variation alone (1 / sqrt of a share) would exceed the limit."""
    total = max(10_000, count * 1_000)
    ownership = Ownership(view(1, [f"node-{number}" for number in range(count)]))

    shares = Counter(ownership.owner_of("user", str(number)).id for number in range(total))

    assert len(shares) == count
    assert max(shares.values()) / (total / count) <= 1.15


@pytest.mark.slow
def test_partition_size_follows_weight():
    topology = Topology([member("a"), member("b", weight="2"), member("c", weight="0.5"), member("d", weight="0")])
    ownership = Ownership(View(1, topology))

    shares = Counter(ownership.owner_of("user", str(number)).id for number in range(35_000))

    assert "d" not in shares
    assert shares["a"] == pytest.approx(10_000, rel=0.08)
    assert shares["b"] == pytest.approx(20_000, rel=0.08)
    assert shares["c"] == pytest.approx(5_000, rel=0.08)


@pytest.mark.slow
@pytest.mark.parametrize("count", [3, 8, 20])
def test_join_moves_only_joiners_partition(count: int):
    names = [f"node-{number}" for number in range(count)]
    before, after = Ownership(view(1, names)), Ownership(view(2, [*names, "new"]))

    moved = [i for i in map(str, range(10_000)) if before.owner_of("user", i).id != after.owner_of("user", i).id]

    assert all(after.owner_of("user", identity).id == "new" for identity in moved)
    assert len(moved) / 10_000 <= 1.2 / (count + 1)


@given(st.lists(st.sets(st.sampled_from(NAMES), min_size=1), min_size=2, max_size=6))
def test_incremental_ring_equals_fresh_ring(sets: list[set[str]]):
    ring = Rendezvous([])
    for names in sets:
        ring = Rendezvous([member(n) for n in sorted(names)], {"b": 2.0}, slots=512, base=ring)
        fresh = Rendezvous([member(n) for n in sorted(names)], {"b": 2.0}, slots=512)

        assert [ring.owner_of(i) for i in IDENTITIES] == [fresh.owner_of(i) for i in IDENTITIES]


def test_incremental_ring_detects_weight_change():
    base = Rendezvous([member("a"), member("b")], {"a": 1.0}, slots=512)
    owners = [base.owner_of(i) for i in IDENTITIES]
    changed = Rendezvous([member("a"), member("b")], {"a": 5.0}, slots=512, base=base)

    assert [changed.owner_of(i) for i in IDENTITIES] != owners
    assert [changed.owner_of(i) for i in IDENTITIES] == [
        Rendezvous([member("a"), member("b")], {"a": 5.0}, slots=512).owner_of(i) for i in IDENTITIES
    ]


def test_only_hosts_of_kind_own_it():
    topology = Topology(
        [member("a"), member("b", kinds="order"), member("c", kinds="order user"), member("d", kinds="")]
    )
    ownership = Ownership(View(1, topology))

    assert {ownership.owner_of("user", i).id for i in IDENTITIES} == {"a", "c"}
    assert {ownership.owner_of("order", i).id for i in IDENTITIES} == {"b", "c"}
    assert ownership.owner_of("cart", "1") is None


# --- tenure -----------------------------------------------------------------------------------------------


def test_single_member_settles_immediately():
    t = install(tenure("a"), view(1, "a"), frozenset())

    assert settled(t) == set(IDENTITIES)


def test_joiner_waits_for_all_reports():
    t = install(tenure("a"), view(7, "abc"), frozenset("bc"))
    assert owned(t)
    assert settled(t) == set()

    t = with_report_from(t, "b")
    assert settled(t) == set()

    t = with_report_from(t, "c")
    assert settled(t) == owned(t)


def test_retained_identities_stay_settled():
    before = with_report_from(with_report_from(install(tenure("a"), view(1, "abc"), frozenset("bc")), "b"), "c")
    after = install(before, view(2, "ab"), frozenset("b"))

    assert settled(after) == settled(before)
    assert owned(after) > settled(after)
    assert settled(with_report_from(after, "b")) == owned(after)


def test_regained_identities_wait_for_reports():
    mine = with_report_from(with_report_from(install(tenure("a"), view(1, "abc"), frozenset("bc")), "b"), "c")
    between = install(mine, view(2, "abcd"), frozenset("bcd"))
    after = install(between, view(3, "abc"), frozenset("bc"))

    assert owned(after) == owned(mine)
    assert settled(after) == owned(mine) & owned(between) != owned(mine)


def test_duplicate_or_non_member_report_is_ignored():
    t = install(tenure("a"), view(1, "abc"), frozenset("bc"))

    assert with_report_from(with_report_from(t, "b"), "b") == with_report_from(t, "b")
    assert with_report_from(t, "stranger") == t


def test_tenure_spans_limited_views():
    t = with_report_from(install(tenure("a"), view(1, "ab"), frozenset("b")), "b")
    for number in range(2, VIEWS_MAX + 1):
        t = install(t, view(number, "ab"), frozenset("b"))
    assert settled(t) == owned(t)

    t = install(t, view(VIEWS_MAX + 1, "ab"), frozenset("b"))

    assert settled(t) == set()
    assert settled(with_report_from(t, "b")) == owned(t)


@pytest.mark.thorough
@settings(max_examples=200, deadline=None)
@given(st.data())
def test_tenure_is_exclusive(data: st.DataObject):
    """
    Goal: tenures never overlap, even if members skip views or lag behind.
    Method: in random order, members install a later view from a sequence (possibly skipping some) or hand over to
    another member, which takes effect only if both have the same view. The tenures are compared after each step.
    """
    sets = data.draw(st.lists(st.sets(st.sampled_from(NAMES), min_size=1), min_size=1, max_size=6))
    # IDs are never reused: a removed member does not return.
    gone: set[str] = set()
    views: list[View] = []
    for number, names in enumerate(sets, start=1):
        if views:
            gone |= {m.id for m in views[-1].topology.members} - names
        if left := sorted(names - gone):
            views.append(view(number, left))
    at = dict.fromkeys(NAMES, -1)
    tenures = {name: tenure(name) for name in NAMES}

    for _ in range(data.draw(st.integers(1, 40))):
        name = data.draw(st.sampled_from(NAMES))
        later = [n for n in range(at[name] + 1, len(views)) if name in views[n]]
        if later and data.draw(st.booleans()):
            at[name] = data.draw(st.sampled_from(later))
            new = views[at[name]]
            tenures[name] = install(tenures[name], new, others(new, name))
        elif at[name] >= 0:
            for other in NAMES:
                if at[other] == at[name] and data.draw(st.booleans()):
                    tenures[other] = with_report_from(tenures[other], name)

        # The provider guarantees that a member missing from the newest installed view is fenced.
        newest = max(at.values())
        acting = [n for n in NAMES if at[n] >= 0 and n in views[newest]]
        holders = [settled(tenures[n]) for n in acting]
        assert sum(len(h) for h in holders) == len(set().union(*holders)) if holders else True


# --- tokens -----------------------------------------------------------------------------------------------


def test_tokens_grow_within_and_across_views():
    tokens = []
    last = 0
    for number in (1, 1, 1, 2, 9, 9):
        last = next_token(last, view(number, "a"), time.time)
        tokens.append(last)

    assert all(one < other for one, other in pairwise(tokens))
    assert next_token(0, view(10, "b"), time.time) > tokens[-1]


def test_millisecond_token_fits_63_bits():
    assert next_token(0, view(8_000_000_000_000, "a"), time.time) < 1 << 63
