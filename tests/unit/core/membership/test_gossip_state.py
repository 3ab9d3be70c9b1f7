"""Gossip state: merging, deltas and consensus."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from dbgrains.core.membership.gossip_state import (
    HASHES_END,
    Agreement,
    Delta,
    GossipIndex,
    State,
    StateEntry,
    agreement,
    delta_of,
    hash_of,
    merge,
    truncate,
    write,
)

OWNERS = ("a", "b", "c", "d")
KEYS = ("heart", "topology", "version")

# Each owner has one fixed history: its n-th write sets a fixed key to n.
HISTORY = {owner: [KEYS[hash_of(f"{owner}{n}") % 3] for n in range(1, 13)] for owner in OWNERS}

versions = st.fixed_dictionaries({owner: st.integers(0, 12) for owner in OWNERS})


def state_at(known: dict[str, int], now: float = 0.0) -> State:
    """Return the state of a member that has received the given number of writes from each owner."""
    state: State = {}
    for owner, version in known.items():
        for number, key in enumerate(HISTORY[owner][:version], start=1):
            state = write(state, owner, {key: (owner, number)}, now)
    return state


def all_of(state: State) -> list[Delta]:
    return [delta_of(owner, owned, 0) for owner, owned in state.items()]


def merged(one: State, other: State) -> State:
    return merge(one, all_of(other), 1.0)[0]


def twin(*states: State) -> dict[tuple[str, str], tuple[int, object]]:
    """The reference model: for each key, take the value with the highest sequence number."""
    best: dict[tuple[str, str], tuple[int, object]] = {}
    for state in states:
        for owner, owned in state.items():
            for key, entry in owned.entries.items():
                if best.get((owner, key), (0, None))[0] < entry.sequence:
                    best[owner, key] = (entry.sequence, entry.value)
    return best


@given(versions)
def test_merging_known_state_changes_nothing(known):
    state = state_at(known)

    again, updates = merge(state, all_of(state), 5.0)

    assert again is state
    assert updates == ()


@given(versions, versions)
def test_merge_is_idempotent(one, other):
    state, deltas = state_at(one), all_of(state_at(other))

    first, _ = merge(state, deltas, 1.0)
    second, updates = merge(first, deltas, 2.0)

    assert second is first
    assert updates == ()


@given(versions, versions)
def test_merge_is_commutative(one, other):
    a, b = state_at(one), state_at(other)

    assert merged(a, b) == merged(b, a)


@given(versions, versions, versions)
def test_delta_order_is_irrelevant(one, other, third):
    a, b, c = state_at(one), state_at(other), state_at(third)

    assert merged(merged(a, b), c) == merged(a, merged(b, c))


@given(versions, versions)
def test_merge_matches_naive_model(one, other):
    a, b = state_at(one), state_at(other)

    assert twin(merged(a, b)) == twin(a, b)


@given(versions, versions)
def test_merge_does_not_mutate_inputs(one, other):
    a, b = state_at(one), state_at(other)
    before = twin(a), twin(b)

    merged(a, b)

    assert (twin(a), twin(b)) == before


@given(versions, versions)
def test_update_is_reported_once_with_local_time(one, other):
    a, b = state_at(one), state_at(other)

    after, updates = merge(a, all_of(b), 7.0)

    told = {(u.owner, u.key) for u in updates}
    assert len(told) == len(updates)
    assert told == {where for where, said in twin(after).items() if twin(a).get(where) != said}
    assert all(u.entry.received_at == 7.0 for u in updates)


@given(versions, versions, st.integers(1, 4))
def test_digest_finds_exact_difference(one, other, count_max):
    a, b = state_at(one), state_at(other)
    index_a, index_b = GossipIndex(a), GossipIndex(b)

    for turn in range(len(OWNERS)):
        digest = index_a.digest(turn, count_max)
        assert len(digest.hashes) <= count_max
        ahead, wanted = index_b.compare(digest)
        a, _ = merge(a, [delta_of(owner, b[owner], since) for owner, since in ahead], 1.0)
        b, _ = merge(b, [delta_of(owner, a[owner], w.version)
                         for w in wanted if (owner := index_a.owners.get(w.owner_hash))], 1.0)  # fmt: skip
        index_a, index_b = GossipIndex(a), GossipIndex(b)

    assert a == b == merged(state_at(one), state_at(other))


def test_delta_with_gap_is_ignored():
    state = state_at({"a": 2})
    gap = Delta("a", 5, (("heart", StateEntry(6, "six")),))

    assert merge(state, [gap], 1.0) == (state, ())


@given(versions, versions, st.integers(1, 5), st.integers(1, 40))
def test_truncated_message_is_continued(one, other, count_max, bytes_max):
    state, target = state_at(one), state_at(other)
    for _ in range(100):
        missing = [
            delta_of(owner, owned, since)
            for owner, owned in target.items()
            if owned.version > (since := state[owner].version if owner in state else 0)
        ]
        if not missing:
            break
        message = truncate(missing, count_max, bytes_max, lambda value: 10)
        assert message
        assert len(message) <= count_max
        entries = sum(len(item.entries) for item in message)
        assert entries == 1 or entries * 10 <= bytes_max
        state, updates = merge(state, message, 1.0)
        assert updates

    assert twin(state) == twin(state_at(one), target)


@given(st.sets(st.text("abcxyz0123", min_size=1), max_size=40), st.integers(1, 7))
def test_digest_ranges_cover_each_member_once(owners, count_max):
    state: State = {}
    for owner in sorted(owners):
        state = write(state, owner, {"heart": 1}, 0.0)
    index = GossipIndex(state)
    parts = max(1, -(-len(owners) // count_max))

    digests = [index.digest(turn, count_max) for turn in range(parts)]

    assert sorted(h for d in digests for h in d.hashes) == sorted(hash_of(owner) for owner in owners)
    assert digests[0].low == 0
    assert digests[-1].high == HASHES_END
    assert all(one.high == other.low for one, other in pairwise(digests))


def test_index_tracks_joins_and_leaves():
    state = state_at({"a": 1, "b": 1})
    index = GossipIndex(state)

    index.set_version("a", 2)
    index.remove("b")
    index.remove("nobody")

    digest = index.digest(0, 10)
    assert (digest.hashes, digest.versions) == ((hash_of("a"),), (2,))


MEMBERS = ("a", "b", "c")

said = st.dictionaries(st.sampled_from([*MEMBERS, "gone"]), st.dictionaries(st.sampled_from(["x", "y"]), st.booleans()))


def state_of(values: dict[str, dict[str, object]]) -> State:
    state: State = {}
    for owner, entries in values.items():
        state = write(state, owner, entries, 0.0)
    return state


@given(said, st.sets(st.sampled_from(MEMBERS)))
def test_all_live_members_must_agree(values, members):
    found = agreement(state_of(values), members, ["x"])

    opinions = [values.get(member, {}).get("x") for member in members]
    if members and None not in opinions and len(set(opinions)) == 1:
        assert found == Agreement((opinions[0],))
    else:
        assert found is None


def test_all_keys_must_agree():
    state = state_of({"a": {"x": 1, "y": 2}, "b": {"x": 1, "y": 2}, "c": {"x": 1, "y": 3}})

    assert agreement(state, ["a", "b"], ["x", "y"]) == Agreement((1, 2))
    assert agreement(state, MEMBERS, ["x", "y"]) is None


def test_only_extracted_value_must_match():
    state = state_of({"a": {"x": (1, "noise")}, "b": {"x": (1, "other")}})

    assert agreement(state, ["a", "b"], ["x"], read=lambda value: value[0]) == Agreement((1,))


def test_no_members_means_no_consensus():
    assert agreement({}, [], ["x"]) is None
