"""A negative cache of unreachable peers, so that not every message to one triggers a connection attempt.

An entry is not a verdict. It expires, and is removed early if the peer connects or is listed as a member, or if this
process rejoins. Failure detection ignores it, and probes the peer (`Remote.post_probe`). Blocked members are in the
`BlockList` instead.
"""

from collections.abc import Callable
from typing import Final

from dbgrains.errors import NotHereError, UnreachableError
from dbgrains.remote.watch import PeerKey

REPLACED_S: Final = 60.0
"""The TTL of an entry whose address now leads to another incarnation."""

GONE_MAX: Final = 10_000
"""The size limit. The oldest entries are dropped."""


class GonePeers:
    """The peers that are not dialled for now, each with a reason and an expiry time."""

    __slots__ = ("_now", "_peers")

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._peers: dict[PeerKey, tuple[str, float, bool]] = {}

    def add(self, key: PeerKey, reason: str, for_s: float, *, is_replaced: bool = False) -> None:
        """`is_replaced`: another incarnation responds at the peer's address."""
        self._peers.pop(key, None)
        self._peers[key] = (reason, self._now() + (REPLACED_S if is_replaced else for_s), is_replaced)
        while len(self._peers) > GONE_MAX:
            del self._peers[next(iter(self._peers))]

    def check(self, key: PeerKey) -> None:
        """Raise NotHereError for a replaced incarnation, and UnreachableError for any other cached peer."""
        gone = self._peers.get(key)
        if gone is None:
            return
        reason, until, is_replaced = gone
        if self._now() >= until:
            del self._peers[key]
        elif is_replaced:
            raise NotHereError(f"{key[1]} at {key[0]} is gone: {reason}")
        else:
            raise UnreachableError(f"{key[0]} cannot be reached: {reason}; nothing was sent.")

    def is_replaced(self, key: PeerKey) -> bool:
        gone = self._peers.get(key)
        return gone is not None and gone[2]

    def forget(self, key: PeerKey) -> None:
        self._peers.pop(key, None)

    def clear(self) -> None:
        self._peers.clear()

    def __len__(self) -> int:
        return len(self._peers)
