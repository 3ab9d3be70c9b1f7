"""Watching: the watches of one actor, from `watch` until its turn for `Terminated` begins.

One name can have several watches: of an actor that has ended and of its successor, or of actors in two processes that
had the same address.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TypeAlias

from dbgrains.actor.messages import TerminatedWhy
from dbgrains.actor.pid import PID

ActorKey: TypeAlias = tuple[str, str]
"""Address and id of an actor, however its PID is written. The address is empty for an actor of this process."""


def may_be_of_one_process(one: PID, other: PID) -> bool:
    """False if two PIDs with one address name different members. One without a member id means any."""
    return not one.member_id or other.member_id in ("", one.member_id)


@dataclass(slots=True, eq=False)
class Watched:
    key: ActorKey
    pid: PID
    why: TerminatedWhy | None = None
    """Set when the actor has ended."""


class Watching:
    __slots__ = ("_by_key", "_key_of")

    def __init__(self, key_of: Callable[[PID], ActorKey]) -> None:
        self._key_of = key_of
        self._by_key: dict[ActorKey, list[Watched]] = {}

    def add(self, pid: PID) -> None:
        """Watch an actor. A second watch of one that has not ended replaces the first."""
        for one in self._of(pid):
            if one.why is None:
                self.take(one)
        key = self._key_of(pid)
        self._by_key.setdefault(key, []).append(Watched(key, pid))

    def remove(self, pid: PID) -> bool:
        """Forget the watches of an actor, also if it has ended. False if there was none."""
        watches = self._of(pid)
        for one in watches:
            self.take(one)
        return bool(watches)

    def ended(self, pid: PID, why: TerminatedWhy) -> Watched | None:
        """Note the end of an actor. Returns its watch, or None if the watcher is not to be told."""
        watches = self._of(pid)
        watched = next((one for one in watches if one.why is None), None)
        if watched is None:
            return None
        if why is TerminatedWhy.NOT_FOUND and any(one.why is not None for one in watches):
            self.take(watched)  # it was watched again before the watcher knew of its end
            return None
        watched.why = why
        return watched

    def take(self, watched: Watched) -> bool:
        """Forget one watch. False if it was forgotten before."""
        watches = self._by_key.get(watched.key, [])
        if watched not in watches:
            return False
        watches.remove(watched)
        if not watches:
            del self._by_key[watched.key]
        return True

    @property
    def pids(self) -> list[PID]:
        return [one.pid for watches in self._by_key.values() for one in watches]

    def _of(self, pid: PID) -> list[Watched]:
        address, _ = key = self._key_of(pid)
        return [one for one in self._by_key.get(key, ()) if not address or may_be_of_one_process(one.pid, pid)]

    def __len__(self) -> int:
        return len(self._by_key)
