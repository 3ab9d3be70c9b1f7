"""The rules for maintaining an ordered member list in a key-value registry. No I/O and no clock.

The registry holds one *registration* per member, which only that member writes, and one shared *list*, which any member
can replace by compare-and-swap. Registrations are heartbeats. The list gives all members the same sequence of views.

    observation                              conclusion
    ---------------------------------------  ---------------------------------------------------------------
    a registration changes                   its member is alive
    it is unchanged for one TTL              its member is dead; any member deletes that version
    registrations and list differ            replace the list, with a larger number
    there is no list                         new cluster or data loss; recreate the list
    data is older than on the last read      restored from a backup; recreate the list
    several registrations are gone           data loss; recreate the list
    one is gone before it expired            its member is removed, but stays listed for one TTL

A recreated list has a new *generation*, which tells members without a registration to re-register instead of
considering themselves removed. For one TTL it is *unsettled* and reported without a number, so that all can do so.

Safety: a numbered list never omits a member that may still run grains. A member suspends its grains before its
registration is one TTL old, others delete the registration only after that or with proof that its process has exited,
and the list changes only after the deletion. A delayed write cannot resurrect a deleted registration, because it names
the version that it replaces.

Votes against an unreachable member are stored in the voters' registrations. That member counts them after each renewal,
and stops; its registration then expires normally. An unacknowledged write may still be applied, so registrations have a
write counter, by which a member recognizes its own write.

Start with `decode` and `next_list`.
"""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from enum import Enum
from types import MappingProxyType
from typing import Final

import msgspec

from dbgrains.core.membership.protocol import is_majority
from dbgrains.model.topology import Member

UNREAD_TTLS: Final = 4
"""After this many TTLs without reading the list, a member renews only following a successful read.

Otherwise it would stay listed while its grains are suspended. The limit is generous so that a flaky registry removes no
members.
"""

LIST: Final = "list"
"""The name of the list's entry. It cannot collide with a member id, which always contains a dot."""


class Registration(msgspec.Struct, frozen=True):
    """One member's entry. Later releases may add fields, but only with defaults."""

    address: str
    member: msgspec.Raw
    """The encoded `MemberData`. It is copied into the list verbatim, so that all releases write identical lists."""

    found: int
    """The list number when the member joined. Of two members with one address, the larger number is the newer member.
    """

    beats: int
    """Incremented on each write, because a registry may not give an unchanged value a new version."""

    blocked: tuple[str, ...] = ()
    """The ids that this member has blocked: its votes for their removal."""

    ttl_s: float = 0.0
    """The TTL that the member relies on. A process with a shorter TTL must still wait this long to delete the entry."""


class SharedList(msgspec.Struct, frozen=True):
    """The member list that all members share."""

    generation: str
    """A random id chosen when the list is created. A change indicates data loss."""

    number: int
    """The view number: Unix time in milliseconds, or the previous number plus one if that is larger."""

    settled: bool
    """True once all members have had time to register in this generation. Until then, `number` is not reported."""

    members: dict[str, msgspec.Raw]


class MemberData(msgspec.Struct, frozen=True):
    """The data that a member publishes about itself."""

    address: str
    kinds: tuple[str, ...] = ()
    labels: dict[str, str] = {}


class _Withdrawn(MemberData, frozen=True):
    """A leaving member. It accepts no new grains, but may run existing ones until it removes itself from the list."""

    withdrawn: bool = True


@dataclass(frozen=True, slots=True)
class Entry:
    """A registry entry as read. Equal versions imply equal data."""

    version: str
    data: bytes


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All of a cluster's entries from one read."""

    registrations: Mapping[str, Registration] = field(default_factory=dict)
    versions: Mapping[str, str] = field(default_factory=dict)
    """The version of each entry, including unreadable ones."""

    list: SharedList | None = None
    unreadable: Mapping[str, str] = field(default_factory=dict)
    """The decoding error of each unreadable entry. Such entries are ignored and never deleted."""


def decode(entries: Mapping[str, Entry]) -> Snapshot:
    """Decode the entries of a registry. An unreadable list is treated as missing."""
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
    """Return the valid members by id, and the error for each invalid one."""
    members: dict[str, Member] = {}
    unreadable: dict[str, str] = {}
    for id, raw in sorted(described.items()):
        try:
            members[id] = read_member(id, raw)
        except (msgspec.MsgspecError, ValueError) as error:
            unreadable[id] = str(error)
    return members, unreadable


def read_member(id: str, data: bytes | msgspec.Raw) -> Member:
    """Decode a `MemberData`. Raises MsgspecError or ValueError if it is invalid."""
    row = msgspec.json.decode(data, type=MemberData)
    host, _, port = row.address.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"address {row.address!r:.80} is not host:port")
    return Member(id, row.address, frozenset(row.kinds), MappingProxyType(row.labels))


def with_members_yet_to_register(listed: Mapping[str, Member], reported: Mapping[str, Member]) -> dict[str, Member]:
    """Add the previously `reported` members that a newly recreated list lacks.

    After data loss, members register again one by one. Without this, the slower ones would seem to have left. A member
    whose address now belongs to another one has really gone.
    """
    taken_addresses = {member.address for member in listed.values()}
    expected = {id: member for id, member in reported.items() if member.address not in taken_addresses}
    return dict(sorted({**expected, **listed}.items()))


class EntryAges:
    """Tracks how long each entry has been unchanged. Only the reader's clock is used, so clock skew is irrelevant."""

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._seen: dict[str, tuple[str, float]] = {}
        """Each entry's version, and the time at which that version was first read."""
        self._read_started = self._read_ended = -1.0

    def observe(self, versions: Mapping[str, str], *, asked: float, responded_at: float) -> None:
        """Record the versions from a read that started at `asked` and finished at `responded_at`.

        A long gap between reads does not age any entry: if the registry was down for us, it probably was for the others
        too.
        """
        gap_s = asked - self._read_ended if self._read_ended >= 0 else 0.0
        if gap_s > self._ttl_s / 2:
            self._seen = {name: (version, since + gap_s) for name, (version, since) in self._seen.items()}
        self._read_started, self._read_ended = asked, responded_at
        seen = self._seen
        self._seen = {
            name: seen[name] if name in seen and seen[name][0] == version else (version, responded_at)
            for name, version in versions.items()
        }

    def of(self, name: str) -> float:
        """A lower bound for how long the entry had been unchanged at the last read, or 0 for an unknown entry."""
        return max(0.0, self._read_started - self._seen[name][1]) if name in self._seen else 0.0

    def has_expired(self, name: str) -> bool:
        """True if the entry has been unchanged for one TTL."""
        return self.of(name) >= self._ttl_s


def is_older(snapshot: Snapshot, before: Snapshot) -> bool:
    """True if the registry's data was rolled back since `before`."""
    now, then = snapshot.list, before.list
    if now is not None and then is not None and now.generation == then.generation and now.number < then.number:
        return True
    return any(
        id in before.registrations and registration.beats < before.registrations[id].beats
        for id, registration in snapshot.registrations.items()
    )


def displaced_by(snapshot: Snapshot, member_id: str) -> list[str]:
    """The older members with the same address as `member_id`. They are either dead or misconfigured."""
    own = snapshot.registrations[member_id]
    return [
        id
        for id, other in snapshot.registrations.items()
        if id != member_id and other.address == own.address and (other.found, id) < (own.found, member_id)
    ]


def vanished(snapshot: Snapshot) -> list[str]:
    """The listed members that have no registration but may still be running grains.

    That excludes members that never hosted a kind, and members whose address another member has registered.
    """
    listed = snapshot.list.members if snapshot.list else {}
    registered = snapshot.registrations
    addresses = {registration.address for registration in registered.values()}
    members, _ = read_members({id: data for id, data in listed.items() if id not in registered})
    return [
        id
        for id, member in members.items()
        if (member.kinds or b'"withdrawn":true' in bytes(listed[id])) and member.address not in addresses
    ]


def is_blocked(snapshot: Snapshot, member_id: str) -> bool:
    """True if a majority has blocked the member. Always False in an unsettled list, whose electorate is incomplete."""
    if snapshot.list is None or not snapshot.list.settled:
        return False
    voters = {id for id, other in snapshot.registrations.items() if member_id in other.blocked and id != member_id}
    return bool(voters) and is_majority(voters, snapshot.registrations)


@dataclass(frozen=True, slots=True)
class OwnRegistration:
    """A member's record of its own registration."""

    member_id: str
    address: str
    found: int
    """See `Registration.found`."""
    acknowledged: int
    """The largest `beats` whose write was acknowledged."""

    generation: str
    """The generation of the last reported list. Empty before the first list, and after a rollback of the registry."""


@dataclass(frozen=True, slots=True)
class LateWrite:
    """One of our writes succeeded although its response was lost. Continue from that version."""


@dataclass(frozen=True, slots=True)
class DataLoss:
    """The registry has lost data or was rolled back. Re-register and recreate the list."""


@dataclass(frozen=True, slots=True)
class Removed:
    """Other members have deleted the registration and continued without this member."""

    by: str = ""
    """The id of a newer member with the same address, or an empty string."""


@dataclass(frozen=True, slots=True)
class Duplicate:
    """Another process has registered with this member's id."""


type RegistrationChange = LateWrite | DataLoss | Removed | Duplicate


def used_twice(member: Member) -> str:
    """The error message for a member id that is registered at two addresses."""
    return (
        f"another process is registered as {member.id}, and not at {member.address}: one was copied while it ran, or "
        "both were given this id. Restart this process to generate a new id"
    )


def explain_change(snapshot: Snapshot, own: OwnRegistration) -> RegistrationChange:
    """Classify why a member's registration differs from what the member last wrote.

    The registry keeps no record of who deleted an entry, so a removal is told from data loss by what else is missing.
    After `DataLoss` the member registers again. After `Removed` it may have to give up its grains.
    """
    stored = snapshot.registrations.get(own.member_id)
    if stored is not None:
        if stored.address != own.address:
            return Duplicate()
        # Each of our writes stores a higher serial number in `beats`. If the last acknowledged one was 7, then 8 is a
        # write whose response we missed, and 6 means that the registry was rolled back.
        return LateWrite() if stored.beats > own.acknowledged else DataLoss()

    # The registration is gone. A list with another generation was recreated, which happens after data loss.
    if snapshot.list is not None and snapshot.list.generation != own.generation:
        # Numbers of different generations are not comparable. If a newer member is alive, it will displace us again.
        return DataLoss()
    # A member that joins at our address deletes our registration. `found` is the list's number when a member joined.
    join_order = (own.found, own.member_id)
    newer = [
        id
        for id, other in snapshot.registrations.items()
        if other.address == own.address and (other.found, id) > join_order
    ]
    if newer:
        return Removed(by=max(newer))
    if not own.acknowledged:  # it has not registered yet
        return DataLoss()
    if snapshot.list is None:
        return DataLoss()
    # Members are removed one at a time, and the member that removes them stays registered.
    missing = snapshot.list.members.keys() - snapshot.registrations.keys()
    is_more_than_eviction = len(missing) > 1 or not snapshot.registrations
    return DataLoss() if is_more_than_eviction else Removed()


class Standing(Enum):
    """The outcome for a member whose TTL expired, or nearly did, before it could renew its registration."""

    CONTINUES = "goes on"
    WAITS = "waits"
    IS_LOST = "is lost"


def standing(*, is_recreated: bool, waited: bool, number: int, last: int, largest_before: int) -> Standing:
    """Decide whether a member whose TTL expired may continue, now that it is listed again.

    It may not if any numbered list could have omitted it. `is_recreated` is true if the list was recreated since the
    member's last one. `number` is this list's number, or 0 while it is unsettled. `last` is the largest number that
    this member has seen, and `largest_before` the largest that any member saw before the list was recreated. `waited`
    is true if the member registered while this list was unsettled, so that every numbered list of this generation
    includes it.
    """
    if not is_recreated and not waited:
        return Standing.CONTINUES  # the registration never disappeared
    if number == 0:
        return Standing.WAITS
    was_omitted = is_recreated or largest_before > last
    return Standing.IS_LOST if was_omitted else Standing.CONTINUES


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
    """Return the list that should replace the current one, or None if it is up to date.

    Each change of members gets a larger number, so that all members see the same sequence. After data loss, the list is
    recreated under a new *generation* id. It is *settled*, and so trusted to be complete, only once it is one TTL old
    (`has_settled`) and all members have had time to register again.

    `last` is the largest number that this member has seen, in `own_generation`. The generation `outdated` is known to
    have lost data. Members in `kept` stay listed without a registration.
    """
    members = {id: registration.member for id, registration in sorted(snapshot.registrations.items())}
    old = snapshot.list
    # One number must never stand for two lists. Suppose that we have seen list 7. In the same generation, 6 means that
    # the registry was rolled back. In another generation even 7 is too low, because it may have other members.
    lowest_valid_number = last if old is not None and old.generation == own_generation else last + 1
    if old is None or old.number < lowest_valid_number or old.generation == outdated:
        largest = max(last, 0 if old is None else old.number)
        # The clock keeps numbers increasing even if no surviving member remembers the largest.
        return SharedList(new_generation, max(largest + 1, now_ms), settled=False, members=members)
    members |= {id: old.members[id] for id in kept}
    if members != old.members:
        return SharedList(old.generation, max(old.number + 1, now_ms), old.settled or has_settled, members)
    if has_settled and not old.settled:  # the members are the same, so the number is too
        return SharedList(old.generation, old.number, settled=True, members=members)
    return None
