"""Finds the stored item that each item of an edited list stands for. That item supplies its secrets and unknown fields.

Items have no identity, and a wrong pair would give one item the secret of another. So an item with a masked secret gets
a match only if the list leaves no doubt: no item has moved and only this one was edited, or the item is unchanged,
unique, and still in order.
"""

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import cycle
from typing import NamedTuple

from dbgrains.repair.json_state.to_json import Json, comparison_key, mask_count


class _Item(NamedTuple):
    """An item of the edited list."""

    key: Hashable
    """The `comparison_key` of its JSON."""
    equal_indexes: dict[int, None]
    """An ordered set of the indexes of the stored items that are equal to it. Empty if it is edited or new."""
    has_mask: bool
    has_secret: bool
    """True if it has a mask that may stand for a secret, and not only for an unknown field."""


def match_items(given: Sequence[Json], stored: Sequence[Iterable[Hashable]], *, has_secret: bool) -> list[int | None]:
    """For each item of an edited list, the index of the stored item that it stands for. None if new or in doubt.

    With the stored `[a, b, c]`, `[a, edited_b, c]` gives `[0, 1, 2]`, and `[c, edited_b]` gives `[2, None]`.
    `stored` has the comparison keys of each stored item. `has_secret` is True if the items' type has a secret.
    """
    if not stored:
        return [None] * len(given)
    indexes_by_key = defaultdict[Hashable, dict[int, None]](dict)
    for index, keys in enumerate(stored):
        for key in keys:
            indexes_by_key[key][index] = None
    items = []
    for given_item in given:
        key, has_mask = comparison_key(given_item), mask_count(given_item) > 0
        items.append(_Item(key, indexes_by_key[key], has_mask, has_secret=has_mask and has_secret))
    has_moved = any(item.equal_indexes and index not in item.equal_indexes for index, item in enumerate(items))
    if has_moved or len(items) < len(stored):
        return list(_by_content(items))
    return list(_by_index(items, len(stored)))


def _by_index(items: Sequence[_Item], stored_count: int) -> Iterator[int | None]:
    """Match each item to the stored one at its index, in a list where no unedited item has moved.

    An item gets None if the match could be wrong, because it would inherit the secrets of another item.
    """
    edited_count = sum(not item.equal_indexes for item in items[:stored_count])
    has_grown = len(items) > stored_count
    for index, item in enumerate(items):
        is_edited = not item.equal_indexes
        # In a list that has grown, an item may have been inserted. A mask shows that it came from `get`.
        may_be_new = index >= stored_count or (has_grown and is_edited and not item.has_mask)
        may_be_swapped = is_edited and item.has_secret and edited_count > 1  # with another edited item
        yield None if may_be_new or may_be_swapped else index


def _by_content(items: Sequence[_Item]) -> Iterator[int | None]:
    """Match each unedited item to an equal stored one, in a list whose items were moved or removed.

    Two items that differ only in a masked secret look equal, and an edit may have turned one item into the likeness of
    another. So an item with a secret gets None unless it is unique and the list has kept its order.
    """
    unique_indexes = [next(iter(item.equal_indexes)) for item in items if len(item.equal_indexes) == 1]
    is_in_order = unique_indexes == sorted(set(unique_indexes))
    candidates = {item.key: cycle(item.equal_indexes) for item in items}  # duplicates take successive indexes
    for item in items:
        is_doubtful = item.has_secret and (len(item.equal_indexes) > 1 or not is_in_order)
        yield None if is_doubtful else next(candidates[item.key], None)
