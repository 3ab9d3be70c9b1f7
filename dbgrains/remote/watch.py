"""RemoteWatches: watches between actors of different processes.

Two tables. `watching`: actors here that watch actors elsewhere; when the peer is given up, they are told that its
address is terminated. `watched`: actors here that are watched from elsewhere; when the watcher's process is gone, they
must forget it. The messages travel as system messages, at least once; this class drops the second copy of an end.

A process that joins again has another member id, and so have its actors. Watches survive that on both sides: the
watcher's process sends the watch again, with the watcher's new PID or to the new PID of the watched actor. In the end
the watcher is told the PID that it has watched.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable
from typing import TypeAlias

from dbgrains.actor.messages import Terminated, TerminatedWhy, Unwatch
from dbgrains.actor.pid import PID
from dbgrains.actor.process import Process
from dbgrains.actor.watching import may_be_of_one_process

PeerKey: TypeAlias = tuple[str, str]
"""(address, member id); the id may be empty when only the address was named."""


class RemoteWatches:
    """The watches of one system that cross its border."""

    __slots__ = ("_find", "_keep_connected", "_watched", "_watching", "keys_of")

    def __init__(self, find: Callable[[str], Process | None], keep_connected: Callable[[PeerKey], None]) -> None:
        """`find` looks up a local process by its id. `keep_connected` is called when a peer begins to watch an actor
        here: a stream must stay open so that the end of the peer is noticed.
        """
        self._find = find
        self._keep_connected = keep_connected
        self._watching: dict[PeerKey, dict[tuple[str, str], tuple[list[PID], PID]]] = defaultdict(dict)
        """By the ids of the watched actor and its watcher: the PIDs under which it is watched, and the watcher."""
        self.keys_of: Callable[[str], list[PeerKey]] = lambda _: []
        """Returns the peers at which a member ID is connected. Set by the `EndpointManager`."""
        self._watched: dict[PeerKey, set[tuple[PID, str]]] = defaultdict(set)

    def watching(self, watched: PID, watcher: PID) -> None:
        """A local `watcher` watches a remote actor."""
        self._add((watched.address, watched.member_id), (watched.id, watcher.id), [watched], watcher)

    def _add(self, key: PeerKey, pair: tuple[str, str], watched: list[PID], watcher: PID) -> None:
        earlier, _ = self._watching[key].get(pair, ([], None))
        self._watching[key][pair] = list(dict.fromkeys(earlier + watched)), watcher

    def no_longer_watching(self, watched: PID, watcher: PID) -> PID | None:
        """Remove the watch of a local watcher.

        Returns the present PID of the watched actor, or None if the watcher still watches it under another one.
        """
        address, pair = watched.address, (watched.id, watcher.id)
        present = watched
        for key in [key for key, watches in self._watching.items() if key[0] == address and pair in watches]:
            pids, _ = self._watching[key][pair]
            others = [pid for pid in pids if not may_be_of_one_process(pid, watched)]
            if not others:
                self._forget(key, pair)
                present = PID(address, watched.id, key[1])
            elif others != pids:
                pids[:] = others
                return None
        return present

    def is_watching(self, key: PeerKey) -> bool:
        """True if an actor here watches an actor at that peer."""
        return key in self._watching

    def is_watched(self, key: PeerKey) -> bool:
        """True if an actor at that peer watches an actor here."""
        return key in self._watched

    def follow(self, key: PeerKey, member_id: str) -> list[tuple[PID, PID]]:
        """Move the watches on a peer to the member id under which its process goes on. Returns pairs of watched and
        watcher, to be sent again.
        """
        moved = self._watching.pop(key, {})
        for pair, (pids, watcher) in moved.items():
            self._add((key[0], member_id), pair, pids, watcher)
        return [(PID(key[0], id, member_id), watcher) for (id, _), (_, watcher) in moved.items()]

    def all(self) -> list[tuple[PID, PID]]:
        """All pairs of a watched actor elsewhere, with its present PID, and its watcher here."""
        return [
            (PID(address, id, member_id), watcher)
            for (address, member_id), watches in self._watching.items()
            for (id, _), (_, watcher) in watches.items()
        ]

    def ended(self, who: PID, watcher_id: str) -> list[PID]:
        """Remove the watch on a remote actor that has ended. Returns the PIDs under which it was watched.

        They may have another address of its process than the one that it gives itself.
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
        """Tell the watchers here that a peer's address is terminated: its actors may still run, but their end won't be
        noticed.
        """
        for pids, watcher in self._watching.pop(key, {}).values():
            if (process := self._find(watcher.id)) is not None:
                for pid in pids:
                    process.post_system(Terminated(pid, TerminatedWhy.ADDRESS_TERMINATED))
        self.watchers_gone(key)

    def watchers_gone(self, key: PeerKey) -> None:
        """Let local actors forget their watchers at a peer that can't be told anything any more."""
        gone = self._watched.pop(key, set())
        others = [watches for (address, _), watches in self._watched.items() if address == key[0]]
        for watcher, target in gone:
            # The same actor may watch again, with the new member id of its process. Actors know watchers by address.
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
