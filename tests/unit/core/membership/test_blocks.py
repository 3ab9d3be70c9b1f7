"""Merging the block lists of members."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dbgrains.core.membership.blocks import (
    ENTRIES_MAX,
    GOSSIPED_MAX,
    BlockEntry,
    blocked,
    cleared,
    gossiped,
    ids,
    merged,
)

entries = st.builds(
    BlockEntry,
    version=st.integers(1, 3),
    blocked=st.booleans(),
    since=st.sampled_from([1.0, 2.0]),
    reason=st.sampled_from(["", "silent"]),
    by=st.sampled_from(["a", "b"]),
)
lists = st.dictionaries(st.sampled_from(["x", "y", "z"]), entries)


@given(lists, lists, lists)
def test_merge_is_commutative_and_idempotent(one, other, third):
    def together(*words):
        known = {}
        for word in words:
            known = merged(known, word.items(), {})
        return known

    assert together(one, other, third) == together(third, one, other) == together(other, one, other, third, one)


def test_first_reason_wins():
    blocks = blocked({}, "x", reason="silent", by="a", wall=1.0)

    assert blocked(blocks, "x", reason="other", by="b", wall=2.0) is blocks


def test_earlier_concurrent_block_gives_reason():
    early = blocked({}, "x", reason="by hand", by="a", wall=1.0)
    late = blocked({}, "x", reason="joined again", by="b", wall=2.0)

    assert merged(early, late.items(), {}) is early
    assert merged(late, early.items(), {}) == early


def test_clear_overrides_only_earlier_block():
    first = blocked({}, "x", reason="silent", by="a", wall=1.0)
    taken_back = cleared(first, "x", by="b", wall=2.0)
    again = blocked(taken_back, "x", reason="again", by="a", wall=3.0)

    assert ids(first) == ids(again) == {"x"}
    assert ids(taken_back) == frozenset()
    assert merged(first, taken_back.items(), {}) == taken_back
    assert merged(again, taken_back.items(), {}) is again
    assert cleared({}, "x", by="b", wall=2.0) == {}


def test_expired_block_returns_only_if_reissued():
    word = blocked({}, "x", reason="silent", by="a", wall=1.0)

    assert merged({}, word.items(), {"x": 1}) == {}
    later = blocked({}, "x", reason="again", by="a", wall=1.0, after=1)
    assert merged({}, later.items(), {"x": 1}) == later


@pytest.mark.thorough
def test_stored_and_published_blocks_are_limited():
    many = {f"m{number:06}": BlockEntry(1, True, float(number), "", "a") for number in range(20 * ENTRIES_MAX)}

    kept = merged({}, many.items(), {})

    assert len(kept) == ENTRIES_MAX
    assert min(kept) == f"m{19 * ENTRIES_MAX:06}"
    assert len(gossiped(kept)) == GOSSIPED_MAX
    assert gossiped(kept)[-1][0] == f"m{20 * ENTRIES_MAX - 1:06}"
