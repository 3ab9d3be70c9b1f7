"""Member strategies and rendezvous hashing."""

import hashlib
from collections import Counter
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.model.placement import (
    SLOTS,
    LabelledStrategy,
    LeastActivationsStrategy,
    LocalAffinityStrategy,
    NearCallerStrategy,
    PlacementRequest,
    Rendezvous,
    RendezvousStrategy,
    RoundRobinStrategy,
    candidates,
    weights_of,
)
from dbgrains.model.topology import Member

HOSTS = tuple(Member(id=name, address=f"{name}:1", kinds=frozenset({"user"})) for name in "abc")
OUTSIDER = Member(id="z", address="z:1")


def request(identity: str = "1", hosts: tuple[Member, ...] = HOSTS, requester: Member = OUTSIDER, counter: int = 0):
    return PlacementRequest("user", identity, hosts, requester, counter)


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy",
    [
        RendezvousStrategy(),
        RoundRobinStrategy(),
        LocalAffinityStrategy(),
        LeastActivationsStrategy(),
        LabelledStrategy({"zone": "a"}),
        NearCallerStrategy("zone"),
    ],
)
@given(
    identity=st.text(), count=st.integers(1, 3), requester=st.sampled_from([*HOSTS, OUTSIDER]), counter=st.integers(0)
)
def test_only_hosts_are_chosen(strategy, identity, count, requester, counter):
    hosts = HOSTS[:count]

    assert strategy.choose(request(identity, hosts, requester, counter)) in hosts


def test_round_robin_cycles_hosts():
    strategy = RoundRobinStrategy()

    assert [strategy.choose(request(counter=n)).id for n in range(4)] == ["a", "b", "c", "a"]


def test_rendezvous_is_same_for_all_requesters():
    asked_by_a = [RendezvousStrategy().choose(request(str(i), requester=HOSTS[0])) for i in range(50)]
    asked_by_z = [RendezvousStrategy().choose(request(str(i), requester=OUTSIDER)) for i in range(50)]

    assert asked_by_a == asked_by_z
    assert len(set(asked_by_a)) == 3


def test_rendezvous_follows_host_changes():
    strategy = RendezvousStrategy()
    before = {str(i): strategy.choose(request(str(i))) for i in range(200)}

    after = {i: strategy.choose(request(i, HOSTS[:2])) for i in before}

    assert {i for i in before if before[i] != after[i]} == {i for i in before if before[i].id == "c"}


def test_local_affinity_prefers_requester():
    assert LocalAffinityStrategy().choose(request(requester=HOSTS[1])) == HOSTS[1]


def test_local_affinity_falls_back_for_non_host():
    assert LocalAffinityStrategy(RoundRobinStrategy()).choose(request(counter=2)) == HOSTS[2]


def test_fewest_activations_counts_own_placements():
    strategy = LeastActivationsStrategy()
    loads = {"a": 3, "b": 1}

    chosen = [strategy.choose(replace(request(str(n)), loads=loads)).id for n in range(5)]

    # c has reported no load, so it is treated as empty: it gets the first grains, until the loads are equal.
    assert chosen[0] == "c"
    assert sorted(chosen) == ["b", "b", "c", "c", "c"]
    assert strategy.choose(replace(request("x"), loads={"a": 0, "b": 9, "c": 9})).id == "a"


def test_labels_filter_members():
    hosts = (replace(HOSTS[0], labels={"zone": "x"}), replace(HOSTS[1], labels={"zone": "y"}), HOSTS[2])
    strategy = LabelledStrategy({"zone": "y"}, RoundRobinStrategy())

    assert {strategy.choose(request(hosts=hosts, counter=n)).id for n in range(5)} == {"b"}
    assert {strategy.choose(request(hosts=HOSTS, counter=n)).id for n in range(5)} == {"a", "b", "c"}


def test_label_sets_weight():
    members = [
        Member(id=i, address=i, labels={"weight": w}) for i, w in {"a": "2.5", "b": "many", "c": "-1", "d": "0"}.items()
    ]

    assert weights_of(members) == {"a": 2.5, "d": 0.0}


@pytest.mark.parametrize(
    ("avoid", "left"), [((), "abc"), (("a",), "bc"), (("a", "c"), "b"), (("a", "b", "c"), "abc"), (("x",), "abc")]
)
def test_avoided_members_are_last_resort(avoid, left):
    assert "".join(m.id for m in candidates(HOSTS, frozenset(avoid))) == left


def test_callers_zone_is_preferred():
    def in_zone(name: str, zone: str) -> Member:
        return Member(id=name, address=f"{name}:1", kinds=frozenset({"user"}), labels={"zone": zone})

    hosts = (in_zone("a", "1"), in_zone("b", "2"), in_zone("c", "2"))
    strategy = NearCallerStrategy("zone")

    def chosen_for(caller: Member, among: tuple[Member, ...] = hosts) -> set[str]:
        return {strategy.choose(request(str(number), among, caller)).id for number in range(50)}

    assert chosen_for(in_zone("web", "1")) == {"a"}
    assert chosen_for(in_zone("web", "2")) == {"b", "c"}
    assert chosen_for(in_zone("web", "1"), hosts[1:]) == {"b", "c"}
    assert chosen_for(OUTSIDER) == {"a", "b", "c"}


ids = st.lists(st.text("abcdef0123456789", min_size=1, max_size=6), min_size=1, max_size=8, unique=True)
keys = st.lists(st.text(min_size=1, max_size=20), min_size=1, max_size=20)


def members(names: list[str]) -> list[Member]:
    return [Member(id=name, address=f"{name}:1") for name in names]


def dumb_owner(key: str, names: list[str]) -> str:
    """A naive reference implementation of the same rule."""
    slot = int.from_bytes(hashlib.blake2b(key.encode(), digest_size=4).digest()) % SLOTS
    scores = {n: int.from_bytes(hashlib.blake2b(f"{n}\n{slot}".encode(), digest_size=8).digest()) for n in names}
    return max(sorted(scores), key=lambda n: scores[n])


@pytest.mark.gate
@given(ids, keys)
def test_matches_naive_model(names, keys):
    ring = Rendezvous(members(names))

    assert [ring.owner_of(k).id for k in keys] == [dumb_owner(k, names) for k in keys]


@given(ids, keys, st.randoms())
def test_member_order_is_irrelevant(names, keys, random):
    shuffled = random.sample(names, len(names))

    assert [Rendezvous(members(names)).owner_of(k) for k in keys] == [
        Rendezvous(members(shuffled)).owner_of(k) for k in keys
    ]


@given(ids, keys, st.data())
def test_leave_moves_only_own_keys(names, keys, data):
    gone = data.draw(st.sampled_from(names))
    before = Rendezvous(members(names))
    after = Rendezvous([m for m in members(names) if m.id != gone])

    moved = [k for k in keys if before.owner_of(k) != after.owner_of(k)]

    assert all(before.owner_of(k).id == gone for k in moved)


@given(ids, keys)
def test_owner_is_deterministic(names, keys):
    ring = Rendezvous(members(names))

    assert [ring.owner_of(k) for k in keys] == [ring.owner_of(k) for k in keys]


def test_no_members_means_no_owner():
    assert Rendezvous([]).owner_of("user/1") is None


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 16])
def test_keys_spread_evenly(count):
    ring = Rendezvous(members([f"m{i}" for i in range(count)]))

    shares = Counter(ring.owner_of(f"user/{i}").id for i in range(3_000 * count))

    assert len(shares) == count
    assert all(abs(share - 3_000) < 450 for share in shares.values())


@pytest.mark.slow
def test_weights_give_proportional_shares():
    ring = Rendezvous(members(["a", "b", "c"]), {"a": 1.0, "b": 3.0, "c": 0.0})

    shares = Counter(ring.owner_of(f"user/{i}").id for i in range(20_000))

    assert "c" not in shares
    assert 2.6 < shares["b"] / shares["a"] < 3.4
