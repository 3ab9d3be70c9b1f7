"""Both sides of a watch: whom an actor is `Watching`, and its own `Watchers`.

A watch lasts from `watch` until the turn for its `Terminated` starts.

One name can have several watches: for a stopped actor and its successor, or for actors in two processes that had the
same address.
"""

from dataclasses import dataclass

from dbgrains.actor.dead_letter import DeadLetterProcess
from dbgrains.actor.messages import Terminated, TerminatedWhy
from dbgrains.actor.pid import PID
lazy from dbgrains.actor.process_registry import ProcessRegistry

type ActorKey = tuple[str, str]
"""The canonical address and ID of an actor. The address is empty for a local actor."""


def key_of(registry: ProcessRegistry, pid: PID) -> ActorKey:
    return ("" if registry.is_local(pid) else pid.address, pid.id)


def may_be_of_one_process(one: PID, other: PID) -> bool:
    """False if two PIDs with the same address name different members. An empty member ID matches any member."""
    return not one.member_id or other.member_id in ("", one.member_id)


@dataclass(slots=True, eq=False)
class Watched:
    key: ActorKey
    pid: PID
    why: TerminatedWhy | None = None
    """Set when the actor has terminated."""


class Watching:
    __slots__ = ("_by_key", "_registry")

    def __init__(self, registry: ProcessRegistry) -> None:
        self._registry = registry
        self._by_key: dict[ActorKey, list[Watched]] = {}

    def add(self, pid: PID) -> None:
        """Watch an actor. This replaces an earlier watch of it, unless that watch has already fired."""
        for watch in self._of(pid):
            if watch.why is None:
                self.take(watch)
        key = key_of(self._registry, pid)
        self._by_key.setdefault(key, []).append(Watched(key, pid))

    def remove(self, pid: PID) -> bool:
        """Remove all watches of an actor, including those that have fired. Returns False if there were none."""
        watches = self._of(pid)
        for watch in watches:
            self.take(watch)
        return bool(watches)

    def ended(self, pid: PID, why: TerminatedWhy) -> Watched | None:
        """Record that an actor has terminated. Returns its watch, or None if the watcher needs no notification."""
        watches = self._of(pid)
        watched = next((watch for watch in watches if watch.why is None), None)
        if watched is None:
            return None
        if why is TerminatedWhy.NOT_FOUND and any(watch.why is not None for watch in watches):
            self.take(watched)  # watched again while its `Terminated` was still queued
            return None
        watched.why = why
        return watched

    def take(self, watched: Watched) -> bool:
        """Remove one watch. Returns False if it was already removed."""
        watches = self._by_key.get(watched.key, [])
        if watched not in watches:
            return False
        watches.remove(watched)
        if not watches:
            del self._by_key[watched.key]
        return True

    @property
    def pids(self) -> list[PID]:
        return [watch.pid for watches in self._by_key.values() for watch in watches]

    def _of(self, pid: PID) -> list[Watched]:
        key = key_of(self._registry, pid)
        remote_address, _ = key  # empty for a local actor
        return [
            watch for watch in self._by_key.get(key, ()) if not remote_address or may_be_of_one_process(watch.pid, pid)
        ]

    def __len__(self) -> int:
        return len(self._by_key)


class Watchers:
    __slots__ = ("_by_key", "_registry")

    def __init__(self, registry: ProcessRegistry) -> None:
        self._registry = registry
        self._by_key: dict[ActorKey, PID] = {}

    def add(self, watcher: PID) -> None:
        self._by_key[key_of(self._registry, watcher)] = watcher

    def remove(self, watcher: PID) -> None:
        self._by_key.pop(key_of(self._registry, watcher), None)

    def notify(self, stopped: PID) -> None:
        for watcher in self._by_key.values():
            send_terminated(self._registry, watcher, stopped)

    def __len__(self) -> int:
        return len(self._by_key)


def send_terminated(registry: ProcessRegistry, watcher: PID, stopped: PID) -> None:
    process = registry.resolve(watcher)
    if not isinstance(process, DeadLetterProcess):
        process.post_system(Terminated(stopped))
