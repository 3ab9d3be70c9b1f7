"""Finds the stored item that each item of an edited list stands for. That item supplies its secrets and unknown fields.

Items have no identity, and a wrong pair would give one item the secret of another. So an item with a masked secret gets
a match only if the list leaves no doubt: no item has moved and only this one was edited, or the item is unchanged,
unique, and still in order.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import cycle
from typing import NamedTuple

from dbgrains.migration.json_state.to_json import Json, comparable, mask_count


class _Item(NamedTuple):
    """An item of the edited list."""

    form: Hashable
    equals: dict[int, None]
    """An ordered set of the indexes of the stored items that are equal to it."""
    has_mask: bool
    has_secret: bool
    """True if it has a mask that may stand for a secret, and not only for an unknown field."""


def match_items(given: Sequence[Json], stored: Sequence[Iterable[Hashable]], *, has_secret: bool) -> list[int | None]:
    """For each given item, the index of its stored item, or None.

    `stored` has the `comparable` forms of each stored item. `has_secret` is True if the items' type has a secret.
    """
    if not stored:
        return [None] * len(given)
    indexes = defaultdict[Hashable, dict[int, None]](dict)
    for index, forms in enumerate(stored):
        for form in forms:
            indexes[form][index] = None
    items = []
    for one in given:
        form, has_mask = comparable(one), mask_count(one) > 0
        items.append(_Item(form, indexes[form], has_mask, has_mask and has_secret))
    has_moved = any(item.equals and index not in item.equals for index, item in enumerate(items))
    if has_moved or len(items) < len(stored):
        return list(_by_content(items))
    return list(_by_index(items, len(stored)))


def _by_index(items: Sequence[_Item], stored_count: int) -> Iterator[int | None]:
    """For a list whose items were edited in place, or appended."""
    edited_count = sum(not item.equals for item in items[:stored_count])
    has_grown = len(items) > stored_count
    for index, item in enumerate(items):
        may_be_new = index >= stored_count or (has_grown and not item.equals and not item.has_mask)
        may_be_swapped = not item.equals and item.has_secret and edited_count > 1
        yield None if may_be_new or may_be_swapped else index


def _by_content(items: Sequence[_Item]) -> Iterator[int | None]:
    """For a list whose items were moved or removed. Only the unchanged ones can be recognized."""
    unique_indexes = [next(iter(item.equals)) for item in items if len(item.equals) == 1]
    is_in_order = unique_indexes == sorted(set(unique_indexes))
    turns = {item.form: cycle(item.equals) for item in items}  # equal items take their stored ones in turn
    for item in items:
        is_doubtful = item.has_secret and (len(item.equals) > 1 or not is_in_order)
        yield None if is_doubtful else next(turns[item.form], None)
