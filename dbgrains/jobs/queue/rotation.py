"""Rotation: hierarchical round robin."""

from collections.abc import Hashable, Sequence
from typing import Any, Final

import msgspec

URGENT: Final = sentinel("URGENT")
"""A key whose node gets `URGENT_TURNS` turns in a row."""

URGENT_TURNS: Final = 4


class _Node(msgspec.Struct, eq=False):
    """Siblings form a ring. A backlog can have 100,000 nodes, and a deque in each would take 75 MB."""

    key: Any
    """In a leaf, the item."""
    children: dict[Hashable, _Node] | None = None
    """None in a leaf. Leaves are only in the ring."""
    last_child: Any = None
    """The child that is served last. Its `next` is served first."""
    next: Any = None
    turns_used: int = 0


class Rotation[T]:
    """A queue whose items are the leaves of a tree. The children of each node take turns, and a new child is last.

    So with the paths (a, 1), (a, 1), (a, 2) and (b, 1), the order is (a, 1), (b, 1), (a, 2), (a, 1).
    """

    __slots__ = ("_root", "size")

    def __init__(self) -> None:
        self._root = _Node(None, {})
        self.size = 0

    def add(self, path: Sequence[Hashable], item: T) -> None:
        """All paths of a rotation must have the same length."""
        node = self._root
        for key in path:
            children = node.children
            assert children is not None
            if (child := children.get(key)) is None:
                child = children[key] = _Node(key, {})
                _append(node, child)
            node = child
        _append(node, _Node(item))
        self.size += 1

    @property
    def first(self) -> T:
        """The item that `pop` would return."""
        node = self._root
        while node.children is not None:
            node = node.last_child.next
        item: T = node.key
        return item

    def pop(self, *, keep: bool = False) -> T:
        """Return the item whose turn it is. With `keep`, it stays for another turn."""
        ancestors: list[Any] = []
        leaf = self._root
        while leaf.children is not None:
            ancestors.append(leaf)
            leaf = leaf.last_child.next
        node: Any = leaf
        item: T = leaf.key
        is_empty = not keep
        self.size -= is_empty
        for parent in reversed(ancestors):
            if is_empty:
                if node.children is not None:
                    del parent.children[node.key]
                is_empty = node is parent.last_child
                parent.last_child.next = node.next
                node.next = None  # the only child is its own successor, and would wait for the garbage collector
                if is_empty:
                    parent.last_child = None
            elif node.key is URGENT and node.turns_used + 1 < URGENT_TURNS:
                node.turns_used += 1
            else:
                parent.last_child, node.turns_used = node, 0
            node = parent
        return item


def _append(parent: _Node, child: _Node) -> None:
    if (last := parent.last_child) is None:
        child.next = child
    else:
        child.next, last.next = last.next, child
    parent.last_child = child
