"""Tracks watches between actors in different processes.

`_watching` has the local actors that watch remote ones. When a peer is lost, they get `Terminated` with
ADDRESS_TERMINATED. `_watched` has the local actors that are watched remotely. When the watcher's process is lost, they
drop the watch. The messages are delivered at least once, and this class drops a duplicate `Terminated`.

A process that rejoins gets a new member ID, which changes its actors' PIDs. Watches survive that on both sides, because
the watcher's process resends them with the new PIDs. `Terminated` always names the PID that was originally watched.
"""

from collections import defaultdict
from collections.abc import Callable

from dbgrains.actor.cells.watching import may_be_of_one_process
from dbgrains.actor.messages import Terminated, TerminatedWhy, Unwatch
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Process

type PeerKey = tuple[str, str]
"""(address, member ID). An empty ID means whichever incarnation is at the address."""


class RemoteWatches:
    """One system's watches on and by remote actors. A peer's key is (address, member ID). One remote actor can be
    watched under several PIDs: with the member IDs that its process has had, and without one.
    """

    __slots__ = ("_find", "_keep_connected", "_watched", "_watching", "keys_of")

    def __init__(self, find: Callable[[str], Process | None], keep_connected: Callable[[PeerKey], None]) -> None:
        """`find` looks up a local process. `keep_connected` is called when a peer starts watching a local actor: only
        an open stream reveals that the peer is lost.
        """
        self._find = find
        self._keep_connected = keep_connected
        self._watching: dict[PeerKey, dict[tuple[str, str], tuple[list[PID], PID]]] = defaultdict(dict)
        """By peer and (watched ID, watcher ID): the PIDs under which the actor is watched, and the watcher."""
        self.keys_of: Callable[[str], list[PeerKey]] = lambda _: []
        """Returns the peers at which a member ID is connected. Set by the `EndpointManager`."""
        self._watched: dict[PeerKey, set[tuple[PID, str]]] = defaultdict(set)
        """By peer: each remote watcher, with the ID of the local actor that it watches."""

    def watching(self, watched: PID, watcher: PID) -> None:
        """A local `watcher` watches a remote actor."""
        self._add((watched.address, watched.member_id), (watched.id, watcher.id), [watched], watcher)

    def _add(self, key: PeerKey, pair: tuple[str, str], watched: list[PID], watcher: PID) -> None:
        earlier, _ = self._watching[key].get(pair, ([], None))
        self._watching[key][pair] = list(dict.fromkeys(earlier + watched)), watcher

    def no_longer_watching(self, watched: PID, watcher: PID) -> PID | None:
        """Remove a local watcher's watch, and return the PID to which `Unwatch` must be sent.

        Returns None if the peer must keep the watch. For example, the actor's process has rejoined, and its member ID
        has changed from A to B. Its watches have moved to B's key, so all peers at the address are searched:

            watched as   unwatched as   result
            A            A              the PID with B
            A and B      A              None, because it is still watched as B
        """
        actor_ids = (watched.id, watcher.id)
        current_pid = watched
        for peer in [peer for peer, watches in self._watching.items() if actor_ids in watches]:
            address, member_id = peer
            if address != watched.address:
                continue
            pids, _ = self._watching[peer][actor_ids]
            remaining = [pid for pid in pids if not may_be_of_one_process(pid, watched)]  # with other member IDs
            if not remaining:  # that was the last PID, so the watch ends
                self._forget(peer, actor_ids)
                current_pid = PID(address, watched.id, member_id)  # differs from `watched` if the peer has rejoined
            elif remaining != pids:  # `watched` was one of several PIDs
                pids[:] = remaining
                return None
        return current_pid

    def is_watching(self, key: PeerKey) -> bool:
        """True if an actor here watches an actor at that peer."""
        return key in self._watching

    def is_watched(self, key: PeerKey) -> bool:
        """True if an actor at that peer watches an actor here."""
        return key in self._watched

    def follow(self, key: PeerKey, member_id: str) -> list[tuple[PID, PID]]:
        """Move the watches on a peer to its new member ID. Returns the (watched, watcher) pairs to resend."""
        moved = self._watching.pop(key, {})
        for pair, (pids, watcher) in moved.items():
            self._add((key[0], member_id), pair, pids, watcher)
        return [(PID(key[0], id, member_id), watcher) for (id, _), (_, watcher) in moved.items()]

    def all(self) -> list[tuple[PID, PID]]:
        """All (watched, watcher) pairs of local watchers, with the watched actors' current PIDs."""
        return [
            (PID(address, id, member_id), watcher)
            for (address, member_id), watches in self._watching.items()
            for (id, _), (_, watcher) in watches.items()
        ]

    def ended(self, who: PID, watcher_id: str) -> list[PID]:
        """Remove the watch on a remote actor that has stopped. Returns the PIDs under which it was watched, which may
        use other addresses of its process.
        """
        pair = who.id, watcher_id
        watched = self._forget((who.address, who.member_id), pair) or self._forget((who.address, ""), pair)
        for key in self.keys_of(who.member_id):
            if key[0] != who.address:
                watched += self._forget(key, pair)
        return watched

    def watched_by(self, watcher: PID, target: str) -> None:
        """A remote `watcher` watches a local actor."""
        key = (watcher.address, watcher.member_id)
        is_new = key not in self._watched
        self._watched[key].add((watcher, target))
        if is_new:
            self._keep_connected(key)

    def unwatched_by(self, watcher: PID, target: str) -> None:
        key = (watcher.address, watcher.member_id)
        if key in self._watched:
            self._watched[key].discard((watcher, target))
            if not self._watched[key]:
                del self._watched[key]

    def concerns(self, key: PeerKey) -> bool:
        """True if there are watches between this process and that peer, in either direction."""
        return key in self._watching or key in self._watched

    def peer_gone(self, key: PeerKey) -> None:
        """Notify local watchers that a peer is lost. Its actors may still be running, but can no longer be watched."""
        for pids, watcher in self._watching.pop(key, {}).values():
            if (process := self._find(watcher.id)) is not None:
                for pid in pids:
                    process.post_system(Terminated(pid, TerminatedWhy.ADDRESS_TERMINATED))
        self.watchers_gone(key)

    def watchers_gone(self, key: PeerKey) -> None:
        """Make local actors drop their watchers on a lost peer."""
        gone = self._watched.pop(key, set())
        others = [watches for (address, _), watches in self._watched.items() if address == key[0]]
        for watcher, target in gone:
            # Actors identify watchers by address, so keep a watch that the watcher has renewed under a new member ID.
            if any(one.id == watcher.id and other == target for watches in others for one, other in watches):
                continue
            process = self._find(target)
            if process is not None:
                process.post_system(Unwatch(watcher))

    def _forget(self, key: PeerKey, pair: tuple[str, str]) -> list[PID]:
        watches = self._watching.get(key)
        if watches is None:
            return []
        pids, _ = watches.pop(pair, ([], None))
        if not watches:
            del self._watching[key]
        return pids
