"""Rules of a member for the entries of a registry. No I/O, no clock.

A registry holds one registration per member, written by that member alone, and one list, which any member may replace
that has seen its latest version. Registrations say which members are alive; the list says which members there are, in
one order for all of them:

    a registration changes                its member lives
    it has not changed for one ttl        its member is dead: any other one deletes it, if it is still the same
    registrations and list differ         the list is replaced, under a larger number
    there is no list                      it is new, or was lost: it is made anew
    the data is older than before         the registry was restored from a backup: the list is made anew
    several registrations are gone        they were deleted: the list is made anew
    one is gone that had not run out      it was deleted: its member is lost, and stays on the list for one ttl

A list that is made anew has another generation, so that members whose registration is missing register again instead
of being lost. It has no number for one ttl, in which all have the time for that.

No member is left out of a numbered list while it may still act: it stops acting before its registration is one ttl old,
only later is that deleted, and only then does the list follow. A registration that was deleted can't come back, because
each write names the version that it replaces.

Start reading with `decode` and `next_list`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import Final, TypeAlias

import msgspec

from dbgrains.membership.protocol import is_majority
from dbgrains.model.topology import Member

UNREAD_TTLS: Final = 4
"""Time without a list, in `ttl_s`, after which a member renews only if it has just read one: otherwise it would stay
listed while its grains are suspended. It is long, because a provider that fails now and then must cost no member."""

LIST: Final = "list"
"""Name of the list among the entries of a registry. The names of the others are member ids, which contain a dot."""


class Registration(msgspec.Struct, frozen=True):
    """The entry of one member. Releases may add fields with a default; all of them must be able to read these."""

    address: str
    member: msgspec.Raw
    """The `MemberData` of the member. Copied into the list byte for byte, so that releases that know different fields
    of it write the same list."""

    found: int
    """Number of the list that the member found when it came: of two members with one address the larger is newer."""

    beats: int
    """Counted up with each write, because a registry does not take an equal value for a change."""

    blocked: tuple[str, ...] = ()
    """Ids of the members that this one has blocked. The majority decides."""

    ttl_s: float = 0.0
    """Time for which the member counts on this registration. A process with a shorter ttl must wait for as long."""


class SharedList(msgspec.Struct, frozen=True):
    """The list of members, which all of them share."""

    generation: str
    """Drawn when the list is made anew. A change tells that the registry has lost its data."""

    number: int
    """Grows with each change: the time in milliseconds since 1970, or one more than the last number where that is
    larger."""

    settled: bool
    """True if all members had the time to register since the list was made anew. Before, its number does not count."""

    members: dict[str, msgspec.Raw]


class MemberData(msgspec.Struct, frozen=True):
    """The data that a member publishes about itself."""

    address: str
    kinds: tuple[str, ...] = ()
    labels: dict[str, str] = {}


class _Withdrawn(MemberData, frozen=True):
    """The data of a member that leaves. It hosts no kinds, but its grains act until it takes itself off the list."""

    withdrawn: bool = True


@dataclass(frozen=True, slots=True)
class Entry:
    """An entry of a registry as it was read. Equal versions have equal data."""

    version: str
    data: bytes


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All entries of a cluster at one moment."""

    registrations: Mapping[str, Registration] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    """Version of each entry, also of those that can't be read."""

    list: SharedList | None = None
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """Entries that can't be read, with the reason. They belong to no member, and are never deleted."""


def decode(entries: Mapping[str, Entry]) -> Snapshot:
    """Read the entries of a registry. An unreadable list counts as none."""
    registrations: dict[str, Registration] = {}
    unreadable: dict[str, str] = {}
    shared: SharedList | None = None
    for name, entry in entries.items():
        try:
            if name == LIST:
                shared = msgspec.json.decode(entry.data, type=SharedList)
            else:
                registrations[name] = msgspec.json.decode(entry.data, type=Registration)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            unreadable[name] = str(error)
    return Snapshot(registrations, {name: entry.version for name, entry in entries.items()}, shared, unreadable)


def describe(member: Member, *, withdrawn: bool = False) -> msgspec.Raw:
    shape = _Withdrawn if withdrawn else MemberData
    data = shape(member.address, tuple(sorted(member.kinds)), dict(sorted(member.labels.items())))
    return msgspec.Raw(msgspec.json.encode(data))


def read_members(described: Mapping[str, msgspec.Raw]) -> tuple[dict[str, Member], dict[str, str]]:
    """The members by id, and why others can't be read."""
    members: dict[str, Member] = {}
    unreadable: dict[str, str] = {}
    for id, raw in sorted(described.items()):
        try:
            data = msgspec.json.decode(raw, type=MemberData)
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            unreadable[id] = str(error)
            continue
        host, _, port = data.address.rpartition(":")
        if host and port.isdigit():
            members[id] = Member(id, data.address, frozenset(data.kinds), MappingProxyType(data.labels))
        else:
            unreadable[id] = f"address {data.address!r:.80} is not host:port"
    return members, unreadable


class EntryAges:
    """Time for which each entry has been the same, on the clock of the observer.

    The clocks of the registry and of other members don't matter.
    """

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._seen: dict[str, tuple[str, float]] = {}
        """The version of each entry, and when it was first seen."""
        self._asked = self._answered = -1.0

    def observe(self, versions: Mapping[str, str], *, asked: float, answered: float) -> None:
        """Take the versions that were read between two times.

        While the observer could not use the registry, the others probably couldn't either: such a gap counts for no
        entry.
        """
        gap_s = asked - self._answered if self._answered >= 0 else 0.0
        if gap_s > self._ttl_s / 2:
            self._seen = {name: (version, since + gap_s) for name, (version, since) in self._seen.items()}
        self._asked, self._answered = asked, answered
        seen = self._seen
        self._seen = {
            name: seen[name] if name in seen and seen[name][0] == version else (version, answered)
            for name, version in versions.items()
        }

    def of(self, name: str) -> float:
        """Seconds for which an entry has certainly been the same, when it was read last; 0 for an unknown one."""
        return max(0.0, self._asked - self._seen[name][1]) if name in self._seen else 0.0

    def is_over(self, name: str) -> bool:
        """True if an entry has been the same for one ttl."""
        return self.of(name) >= self._ttl_s


def is_older(snapshot: Snapshot, before: Snapshot) -> bool:
    """True if the registry has gone back to data that is older than what it had before."""
    now, then = snapshot.list, before.list
    if now is not None and then is not None and now.generation == then.generation and now.number < then.number:
        return True
    return any(
        id in before.registrations and one.beats < before.registrations[id].beats
        for id, one in snapshot.registrations.items()
    )


def displaced_by(snapshot: Snapshot, member_id: str) -> list[str]:
    """Members with the address of `member_id` that came before it. A port has one owner, so they are dead, or
    configured wrongly."""
    own = snapshot.registrations[member_id]
    return [
        id
        for id, other in snapshot.registrations.items()
        if id != member_id and other.address == own.address and (other.found, id) < (own.found, member_id)
    ]


def vanished(snapshot: Snapshot) -> list[str]:
    """Members of the list that may run grains, and have no registration.

    A member that leaves takes itself off the list. One of e41f445 doesn't, but hosts no kinds by then, and is not
    marked as withdrawn. A member whose address another one has registered is dead.
    """
    listed, registered = snapshot.list.members if snapshot.list else {}, snapshot.registrations
    addresses = {registration.address for registration in registered.values()}
    members, _ = read_members({id: data for id, data in listed.items() if id not in registered})
    return [
        id
        for id, member in members.items()
        if (member.kinds or b'"withdrawn":true' in bytes(listed[id])) and member.address not in addresses
    ]


def is_blocked(snapshot: Snapshot, member_id: str) -> bool:
    """True if the majority has blocked a member. There is none until all had the time to register in a new list."""
    if snapshot.list is None or not snapshot.list.settled:
        return False
    voters = {id for id, other in snapshot.registrations.items() if member_id in other.blocked and id != member_id}
    return bool(voters) and is_majority(voters, snapshot.registrations)


@dataclass(frozen=True, slots=True)
class OwnRegistration:
    """Facts that a member remembers of its registration."""

    member_id: str
    address: str
    found: int
    acknowledged: int
    """Largest `beats` whose write was acknowledged."""

    generation: str
    """Generation of the last list that was reported; '' before the first one, and when the registry has gone back to
    older data since."""


@dataclass(frozen=True, slots=True)
class LateWrite:
    """An own write has arrived whose answer has not: go on from there."""


@dataclass(frozen=True, slots=True)
class Forgotten:
    """The registry has lost data, or has older data than before: register again, and make the list anew."""


@dataclass(frozen=True, slots=True)
class Removed:
    """The registration is gone: others removed it, and went on without this member."""

    by: str = ""
    """Id of a newer member with the same address; '' when there is none."""


@dataclass(frozen=True, slots=True)
class Duplicate:
    """Another process has registered under the id of this member."""


RegistrationChange: TypeAlias = LateWrite | Forgotten | Removed | Duplicate


def used_twice(member: Member) -> str:
    """The reason for a process whose id another one has registered, with another address."""
    return (
        f"another process is registered as {member.id}, and not at {member.address}: one was copied while it ran, or "
        "both were given this id. Start this one again, so that it draws its own"
    )


def explain_change(snapshot: Snapshot, own: OwnRegistration) -> RegistrationChange:
    """Return the reason why the registration of a member is not as that member left it."""
    found = snapshot.registrations.get(own.member_id)
    if found is not None:
        if found.address != own.address:
            return Duplicate()
        return LateWrite() if found.beats > own.acknowledged else Forgotten()
    if snapshot.list is not None and snapshot.list.generation != own.generation:
        # Numbers of different lists don't tell who is newer. A newer member that lives removes this one again.
        return Forgotten()
    rank = (own.found, own.member_id)
    newer = [
        id for id, other in snapshot.registrations.items() if other.address == own.address and (other.found, id) > rank
    ]
    if newer:
        return Removed(by=max(newer))
    if not own.acknowledged:  # it never had one: the first write is still to come
        return Forgotten()
    if snapshot.list is None:
        return Forgotten()
    # Others take one member off the list after the other, and stay on it themselves.
    missing = snapshot.list.members.keys() - snapshot.registrations.keys()
    return Forgotten() if len(missing) > 1 or not snapshot.registrations else Removed()


class Standing(Enum):
    """Fate of a member whose own time was over, or nearly so, before it could renew its registration."""

    GOES_ON = "goes on"
    WAITS = "waits"
    IS_LOST = "is lost"


def standing(*, is_anew: bool, waited: bool, number: int, last: int, largest_before: int) -> Standing:
    """Decide about a member whose time was over, from the list that it is on again.

    `is_anew`: the list was made anew since the member had one. `number` is that of this list, 0 while it has none, and
    `last` the largest that the member has had. `largest_before` is the largest that any member had before the list was
    made anew. `waited`: it registered while this list had no number, so no list without it has had one.
    """
    if not is_anew and not waited:
        return Standing.GOES_ON  # the registration was there all the time
    if number == 0:
        return Standing.WAITS
    was_left_out = is_anew or largest_before > last
    return Standing.IS_LOST if was_left_out else Standing.GOES_ON


def next_list(
    snapshot: Snapshot,
    *,
    last: int,
    own_generation: str,
    new_generation: str,
    has_settled: bool,
    now_ms: int,
    outdated: str | None = None,
    kept: Collection[str] = (),
) -> SharedList | None:
    """The list that must replace the one that was found; None while that one is right.

    `last` is the largest number that this member has seen, in a list of `own_generation`. A smaller one, and one of the
    generation `outdated`, come from a registry that has lost data: they count as none. `has_settled`: the list was made
    anew at least one ttl ago. The members in `kept` stay on the list without a registration.
    """
    members = {id: registration.member for id, registration in sorted(snapshot.registrations.items())}
    old = snapshot.list
    # A list that was made anew must not have the last number of the one before.
    smallest = last if old is not None and old.generation == own_generation else last + 1
    if old is None or old.number < smallest or old.generation == outdated:
        largest = max(last, 0 if old is None else old.number)
        return SharedList(new_generation, max(largest + 1, now_ms), False, members)
    members |= {id: old.members[id] for id in kept}
    if members != old.members:
        return SharedList(old.generation, max(old.number + 1, now_ms), old.settled or has_settled, members)
    if has_settled and not old.settled:
        return SharedList(old.generation, old.number, True, members)
    return None
