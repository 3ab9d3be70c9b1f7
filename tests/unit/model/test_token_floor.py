"""Members gossip the largest fencing token of each shard, and publish only to raise it."""

from hypothesis import given
from hypothesis import strategies as st

from dbgrains.model.token_floor import TOKEN_MAX, TokenFloors, floors_to_publish, merge_floors

SHARDS = 3
tokens = st.integers(min_value=0, max_value=TOKEN_MAX)
floors = st.tuples(*[tokens] * SHARDS)


@given(st.lists(floors))
def test_floor_is_maximum_per_shard(told: list[tuple[int, ...]]):
    found = merge_floors([TokenFloors(one) for one in told], SHARDS)

    assert found == tuple(max([0, *(one[shard] for one in told)]) for shard in range(SHARDS))
    assert merge_floors([TokenFloors(one) for one in reversed(told)], SHARDS) == found


def test_invalid_tokens_are_ignored():
    told = ["nonsense", None, TokenFloors((9, 9)), TokenFloors((5, TOKEN_MAX + 1, 7))]

    assert merge_floors(told, SHARDS) == (5, 0, 7)


@given(floors, floors)
def test_member_publishes_only_larger_token(seen: tuple[int, ...], told: tuple[int, ...]):
    said = floors_to_publish(seen, told)

    assert (said is None) == all(ours <= theirs for ours, theirs in zip(seen, told, strict=True))
    assert said is None or merge_floors([TokenFloors(told), said], SHARDS) == tuple(map(max, seen, told))
