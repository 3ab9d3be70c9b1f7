"""Routing strategies, which choose the routee for a message.

Strategies are stateless, so one object can serve many routers. Derived data, such as the hash ring, is cached in
`Routees`, which is immutable.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from random import Random
from typing import Protocol

from dbgrains.actor.pid import PID
from dbgrains.config import check_function
from dbgrains.errors import MessageError
from dbgrains.errors.failure_text import repr_of
from dbgrains.model.placement import Rendezvous
from dbgrains.model.topology import Member

type HashKey = str | bytes | int


class Routees:
    """An immutable set of routees, in the order in which they were added."""

    __slots__ = ("_by_name", "_ring", "pids")

    def __init__(self, pids: Iterable[PID] = ()) -> None:
        self.pids: tuple[PID, ...] = tuple(dict.fromkeys(pids))
        self._by_name: dict[str, PID] = {}
        self._ring: Rendezvous | None = None

    def owner_of(self, key: str) -> PID | None:
        """Return the routee that owns `key`, or None if there are no routees.

        Adding or removing a routee moves only that routee's keys.
        """
        if self._ring is None:
            self._by_name = {str(pid): pid for pid in self.pids}
            self._ring = Rendezvous([Member(name, pid.address) for name, pid in self._by_name.items()])
        owner = self._ring.owner_of(key)
        return None if owner is None else self._by_name[owner.id]

    def with_added(self, pid: PID) -> Routees:
        return self if pid in self.pids else Routees((*self.pids, pid))

    def without(self, pid: PID) -> Routees:
        return Routees(p for p in self.pids if p != pid) if pid in self.pids else self

    def __len__(self) -> int:
        return len(self.pids)

    def __repr__(self) -> str:
        return f"Routees({', '.join(map(str, self.pids))})"


class Strategy(Protocol):
    """Chooses the routee for each message of a router."""

    def choose(self, message: object, routees: Routees, count: int, random: Random) -> PID | Routees:
        """Return one of `routees`, which is never empty, or `routees` itself to broadcast.

        `count` is the number of messages that the router has routed so far. Raise `MessageError` if there is no routee
        for the message.
        """


@dataclass(frozen=True, slots=True)
class Broadcast:
    """Send each message to every routee. The first response to a request wins."""

    def choose(self, message: object, routees: Routees, count: int, random: Random) -> PID | Routees:
        return routees


@dataclass(frozen=True, slots=True)
class RoundRobin:
    """Choose each routee in turn."""

    def choose(self, message: object, routees: Routees, count: int, random: Random) -> PID | Routees:
        return routees.pids[count % len(routees.pids)]


@dataclass(frozen=True, slots=True)
class RandomChoice:
    """Choose a random routee, using the system's seeded generator."""

    def choose(self, message: object, routees: Routees, count: int, random: Random) -> PID | Routees:
        return routees.pids[int(random.random() * len(routees.pids))]


@dataclass(frozen=True, slots=True)
class ConsistentHash:
    """Send all messages with the same key to the same routee. Removing a routee moves only its keys.

    `key` returns a message's key. If it is omitted or returns None, the message's `hash_by()` method is used.
    """

    key: Callable[[object], HashKey | None] | None = None

    def __post_init__(self) -> None:
        if self.key is not None:
            check_function("key", self.key, "a message and returns its key", may_wait=False)

    def choose(self, message: object, routees: Routees, count: int, random: Random) -> PID | Routees:
        owner = routees.owner_of(self._key_of(message))
        assert owner is not None  # routees is never empty here
        return owner

    def _key_of(self, message: object) -> str:
        try:
            key: object = self.key(message) if self.key is not None else None
            if key is None and (hash_by := getattr(message, "hash_by", None)) is not None:
                key = hash_by()
        except Exception as error:
            name = type(message).__qualname__
            raise MessageError(f"no routee for a {name}: its hash key raised {repr_of(error)}") from error
        # Normalize the key: 1, "1" and b"1" are the same key for senders in other languages.
        if isinstance(key, str):
            return key
        if isinstance(key, bytes):
            return key.decode(errors="backslashreplace")
        if isinstance(key, int):
            return str(key)
        found = "no hash_by() and the router has no key for it" if key is None else f"a {type(key).__name__} as key"
        raise MessageError(
            f"no routee for a {type(message).__qualname__}: it has {found}; expected str, bytes or int from "
            "hash_by() or ConsistentHash(key=...)"
        )
