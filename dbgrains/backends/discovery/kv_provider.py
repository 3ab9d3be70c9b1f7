"""RegistryProvider: members find each other through a registry that can compare and swap.

Every `renew_interval_s` a member writes its registration, reads all entries, and repairs the list (`_beat`). There are
no watches: a poll that fails is noticed, a watch that hangs is not, and gossip spreads news sooner anyway.

    what is found                               what happens
    ------------------------------------------  --------------------------------------------------------------
    the registry is away, slow, or refuses      the last list stays, and no registration runs out meanwhile; where the
                                                lookup decides by views, members stop when their own time is over
    no list could be read for a long time       if the lookup decides by views, we don't renew: our entry runs out
    data was deleted, or is older than before   members register again under their ids; the last list stays for one ttl
    our registration is gone, the list is not   this incarnation is lost: `services.lost`; if it had run out, and the
                                                lookup doesn't decide by views, it registers again
    another member's registration was deleted   if the lookup decides by views, that member stays listed for one ttl
    another process registered with our id      this process doesn't start, or is lost as above
    a newer member has our address              as above; if we come back while the newer one lives, we are refused
    the majority has blocked this member       as above; others take its place when its registration has run out
    this process was lost, and joins again      it registers when the majority reaches it

The decisions are in `rules`. Clients only read, and repair nothing: they can't tell dead members from a registry that
takes no writes.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Mapping
from typing import Final, Protocol

import msgspec

from dbgrains.backends.discovery import kv_rules as rules
from dbgrains.backends.discovery.kv_rules import (
    LIST,
    UNREAD_TTLS,
    Duplicate,
    Entry,
    Forgotten,
    LateWrite,
    OwnRegistration,
    Removed,
    SharedList,
    Snapshot,
)
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.errors import AlreadyStartedError, ConfigError, StorageError, StorageUnavailableError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.model.topology import Member

START_ATTEMPTS: Final = 3
"""The server may be starting, or busy."""

REPAIRS_MAX: Final = 20
"""Attempts to put the list right in one beat. Each failed one means that another member has changed something."""

KEPT_TTLS: Final = 1.5
"""For how many ttls members that are missing in a list that was made anew are still reported. It gets its number after
one, when all had the time to register again; the rest is for a slow observer."""

GENERATION: Final = "generation"
"""Name under which the age of the list's generation is kept, beside those of the entries."""

REPORTED_UNREADABLE_MAX: Final = 100

log = get_logger(__name__)


class Registry(Protocol):
    """A few entries on a server that can be read together, and replaced one by one if they are still the same.

    All methods raise subclasses of StorageError and nothing else. Each call has `timeout_s`.
    """

    async def open(self, cluster: str, timeout_s: float) -> None:
        """Get ready for the entries of this cluster."""

    async def close(self) -> None: ...

    async def read(self) -> Mapping[str, Entry]:
        """All entries by name, including everything that was written before the call by any member.

        Must raise when the entries can't be seen, and not return none.
        """

    async def write(self, name: str, data: bytes, version: str) -> str:
        """Replace this version of an entry, or create it ('') if there is none, and return the new version.

        Returns '' and changes nothing when the entry has another version, or is gone.
        """

    async def delete(self, name: str, version: str) -> bool:
        """Delete this version of an entry; False when it has another version, or is gone."""


class _LostError(Exception):
    """This incarnation is over; the text says why."""


class RegistryProvider:
    """An `OrderedProvider` over any `Registry`. Interval, ttl and timeout are those of the cluster's `LeaseConfig`."""

    def __init__(self, registry: Registry) -> None:
        self._registry = registry
        self._services: ClusterServices | None = None
        self._yields_to = ""
        self._reset(ttl_s=math.inf)

    @property
    def registry(self) -> Registry:
        """The entries themselves."""
        return self._registry

    def _reset(self, ttl_s: float) -> None:
        self._ages = rules.EntryAges(ttl_s)
        self._refreshing = RefreshLoop()
        self._beating = asyncio.Lock()
        # Our registration.
        self._version = ""
        self._beats = 0
        self._acknowledged = 0
        self._found = 0
        self._registered_until = math.inf
        self._has_withdrawn = False
        # The list.
        self._generation = ""
        self._outdated: str | None = None
        """Generation of a list that must be made anew, because the registry has lost data."""
        self._newest = 0
        """Largest number that a list had, also while it did not count."""
        self._last = 0
        """Largest number that was reported."""
        self._reported: Mapping[str, Member] | None = None
        self._found_last = Snapshot()
        self._deleted: set[str] = set()
        """Members of the list whose registration this one has deleted, so that it knows them to be dead."""
        self._unreadable: set[str] = set()

    async def start(self, services: ClusterServices) -> None:
        """Register and report the list once, then go on in the background.

        Raises subclasses of StorageError when the registry can't be used, and ConfigError when this process was
        displaced by a live member with the same address.
        """
        if self._services is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        lease = services.config.lease
        self._reset(lease.ttl_s)
        self._services = services
        try:
            await self._registry.open(services.cluster_name, lease.storage_timeout_s)
            if services.uses_views and not services.is_client:
                services.on_block(lambda _: self._refreshing.refresh_soon())  # the others must learn of our vote soon
            await self._join(services)
        except BaseException:
            await self.stop(graceful=True)
            raise
        self._refreshing.start(services, lambda: self._beat(services))

    async def stop(self, *, graceful: bool) -> None:
        await self._refreshing.stop()
        services, self._services = self._services, None
        if services is None:
            return
        try:
            if graceful and self._beats:
                await self._leave(services)
        except StorageError as error:
            log.warning("registration not taken back, it will run out", **log_fields(services), error=str(error))
        finally:
            await self._registry.close()

    async def withdraw(self) -> None:
        if self._services is not None:
            self._has_withdrawn = True
            await self._beat(self._services)

    def refresh(self) -> None:
        self._refreshing.refresh_soon()

    @property
    def trouble(self) -> str:
        return self._refreshing.trouble

    # --- joining and leaving ---

    async def _join(self, services: ClusterServices) -> None:
        """Register and read the list, a few times if the registry is away."""
        for attempt in range(1, START_ATTEMPTS + 1):
            try:
                if not services.is_client:
                    await self._wait_before_joining(services)
                    # It has only read so far, so it can't tell dead members from a registry that took no writes.
                    self._ages = rules.EntryAges(services.config.lease.ttl_s)
                await self._beat(services)
            except StorageUnavailableError as error:
                if attempt == START_ATTEMPTS:
                    text = f"{error} (attempt {attempt}/{START_ATTEMPTS})"
                    raise StorageUnavailableError(text, retry_after_s=error.retry_after_s) from error
                await asyncio.sleep(services.config.lease.storage_timeout_s / 2)
            else:
                return

    async def _wait_before_joining(self, services: ClusterServices) -> None:
        """Read the list before joining it, and wait while this process must not be a member.

        A member that had to yield its address finds out whether the newer one is still alive. One that was lost waits
        until members reach it: if listed before, it would own grains and not answer.
        """
        lease, first = services.config.lease, await self._read(services)
        if first.list is not None:
            self._found, self._generation = first.list.number, first.list.generation
        snapshot, waits = first, False
        while True:
            alive = {id: one for id, one in snapshot.registrations.items() if not self._has_run_out(id, one)}
            holder = alive.get(self._yields_to)
            if holder is not None and holder.address == services.member.address:
                if holder.beats != first.registrations[self._yields_to].beats:
                    raise ConfigError(
                        f"address {holder.address} is advertised by member {self._yields_to} as well, which is alive. "
                        "Give each member an address of its own: RemoteConfig(advertised_host=..., advertised_port=...)"
                    )
            else:
                members, _ = rules.read_members({id: one.member for id, one in alive.items()})
                if not services.uses_views or await services.is_reached_by(tuple(members.values())):
                    return
                if not waits:
                    waits = True
                    log.warning(
                        "joins again when the majority of the members reaches it",
                        **log_fields(services),
                        address=services.member.address,
                        members=list(members),
                    )
            await asyncio.sleep(lease.renew_interval_s * services.random.uniform(0.5, 1.0))
            snapshot = await self._read(services)

    async def _leave(self, services: ClusterServices) -> None:
        member = services.member
        if not (self._version and await self._registry.delete(member.id, self._version)):
            # The answer to the last write may have been lost.
            entry = (await self._registry.read()).get(member.id)
            if entry is not None:
                await self._registry.delete(member.id, entry.version)
        # Others can't tell this from a deletion by hand, and would keep this member on the list for one ttl.
        for _ in range(REPAIRS_MAX):
            snapshot = await self._read(services)
            if member.id not in rules.vanished(snapshot):
                return
            self._deleted.add(member.id)
            await self._replace_list(services, snapshot)

    # --- being a member ---

    async def _beat(self, services: ClusterServices) -> bool:
        """Renew the registration, read everything, repair what is wrong, and report the list.

        Returns whether this member is still registered.
        """
        async with self._beating:
            try:
                snapshot = await self._read(services) if services.is_client else await self._renew_and_repair(services)
            except _LostError as error:
                services.lost(str(error))
                return False
            self._report(services, snapshot)
            return True

    async def _renew_and_repair(self, services: ClusterServices) -> Snapshot:
        member_id, lease = services.member.id, services.config.lease
        is_unread = services.clock.boottime() >= self._registered_until + UNREAD_TTLS * lease.ttl_s
        if services.uses_views and self.trouble and is_unread:
            await self._registry.read()  # not `_read`: entries must not get older while the registry takes no writes
        began = services.clock.boottime()
        is_written = await self._write_registration(services)
        for _ in range(REPAIRS_MAX):
            snapshot = await self._read(services)
            if not is_written or member_id not in snapshot.registrations:
                self._take_change(services, snapshot)
                if snapshot.list is not None and snapshot.list.generation == self._outdated:
                    # Before we are back: the next member must not take its own missing registration for a removal.
                    await self._replace_list(services, snapshot)
                self._version = snapshot.versions.get(member_id, "")
                began = services.clock.boottime()
                is_written = await self._write_registration(services)
                continue
            if services.uses_views and rules.is_blocked(snapshot, member_id):
                raise _LostError("the majority of the members does not reach it, and has blocked it")
            if services.uses_views and self._is_too_late(services, snapshot):
                raise _LostError("the list of members was lost, and it could not register again in time")
            self._registered_until = began + lease.ttl_s - lease.margin_s
            services.registered_until(self._registered_until)
            if not await self._repair(services, snapshot):
                return snapshot
        raise StorageUnavailableError(f"the member list changed {REPAIRS_MAX} times while it was read")

    @property
    def _known_generation(self) -> str:
        """Generation of the last list that was reported; empty when the registry has lost data since."""
        return "" if self._generation == self._outdated else self._generation

    def _is_too_late(self, services: ClusterServices, snapshot: Snapshot) -> bool:
        """True if the list was made anew, and others may have gone on without this member before or since."""
        is_new = snapshot.list is None or snapshot.list.generation != self._known_generation
        return is_new and self._reported is not None and services.clock.boottime() >= self._registered_until

    async def _write_registration(self, services: ClusterServices) -> bool:
        """Write our entry; False when it is not as we left it."""
        member = services.member
        blocked = services.blocked & (self._reported or {}).keys() if services.uses_views else ()
        self._beats += 1
        data = rules.describe(member, withdrawn=self._has_withdrawn)
        registration = rules.Registration(
            member.address, data, self._found, self._beats, tuple(sorted(blocked)), services.config.lease.ttl_s
        )
        version = await self._registry.write(member.id, msgspec.json.encode(registration), self._version)
        if not version:
            return False
        self._version, self._acknowledged = version, self._beats
        return True

    def _take_change(self, services: ClusterServices, snapshot: Snapshot) -> None:
        """Decide whether our registration may be written again; raises _LostError if not."""
        member = services.member
        own = OwnRegistration(member.id, member.address, self._found, self._acknowledged, self._known_generation)
        match rules.explain_change(snapshot, own):
            case LateWrite():
                return
            case Duplicate():
                if self._acknowledged:
                    raise _LostError(rules.used_twice(member))
                self._beats = 0  # there is no registration of ours to delete
                raise ConfigError(rules.used_twice(member))
            case Removed(by=""):
                if services.uses_views or services.clock.boottime() < self._registered_until:
                    raise _LostError("its registration was removed by others")
                log.warning("the registration had run out; this member registers again", **log_fields(services))
            case Removed(by=newer):
                self._yields_to = newer
                log.error(
                    "two members advertise one address: the newer one stays",
                    **log_fields(services),
                    address=member.address,
                    newer=newer,
                )
                raise _LostError(f"member {newer} registered the same address {member.address}")
            case Forgotten():
                if self._acknowledged:
                    log.warning("the member list may have lost members; they register again", **log_fields(services))
                if snapshot.list is not None and snapshot.list.generation == self._generation:
                    self._outdated = self._generation

    async def _repair(self, services: ClusterServices, snapshot: Snapshot) -> bool:
        """Repair what is wrong with the entries. True if something was, so that the snapshot is outdated."""
        dead = {id for id, one in snapshot.registrations.items() if self._has_run_out(id, one)} - {services.member.id}
        dead.update(rules.displaced_by(snapshot, services.member.id))
        for id in sorted(dead):
            if await self._registry.delete(id, snapshot.versions[id]):
                self._deleted.add(id)
        return bool(dead) or await self._replace_list(services, snapshot)

    def _has_run_out(self, member_id: str, registration: rules.Registration) -> bool:
        return self._ages.is_over(member_id) and self._ages.of(member_id) >= registration.ttl_s

    async def _replace_list(self, services: ClusterServices, snapshot: Snapshot) -> bool:
        vanished = rules.vanished(snapshot) if services.uses_views else []
        self._deleted.intersection_update(vanished)
        new = rules.next_list(
            snapshot,
            last=self._newest,
            own_generation=self._generation,
            new_generation=f"{services.random.getrandbits(64):016x}",
            has_settled=self._ages.is_over(GENERATION),
            now_ms=int(services.clock.wall() * 1000),
            outdated=self._outdated,
            kept=[id for id in vanished if id not in self._deleted and not self._ages.is_over(id)],
        )
        if new is None:
            return False
        await self._registry.write(LIST, msgspec.json.encode(new), snapshot.versions.get(LIST, ""))
        return True

    # --- reading ---

    async def _read(self, services: ClusterServices) -> Snapshot:
        asked = services.clock.boottime()
        snapshot = rules.decode(await self._registry.read())
        generation = snapshot.list.generation if snapshot.list is not None else ""
        versions = {**dict.fromkeys(rules.vanished(snapshot), ""), **snapshot.versions, GENERATION: generation}
        self._ages.observe(versions, asked=asked, answered=services.clock.boottime())
        if rules.is_older(snapshot, self._found_last):
            self._outdated = generation
        self._found_last = snapshot
        self._log_unreadable(services, snapshot.unreadable)
        return snapshot

    def _report(self, services: ClusterServices, snapshot: Snapshot) -> None:
        shared = snapshot.list or SharedList("", 0, False, {})
        members, unreadable = rules.read_members(shared.members)
        self._log_unreadable(services, unreadable)
        number = shared.number if shared.settled and not unreadable else 0
        if services.is_client and not snapshot.registrations.keys() >= members.keys():
            # The last member that has left may still be on the list.
            members, number = {id: one for id, one in members.items() if id in snapshot.registrations}, 0
        if not shared.settled and self._reported is not None:
            ttl_s = services.config.lease.ttl_s
            if self._ages.of(GENERATION) < KEPT_TTLS * ttl_s:
                addresses = {member.address for member in members.values()}
                missing = {
                    id: member
                    for id, member in self._reported.items()
                    if id not in members and member.address not in addresses
                }
                members = dict(sorted((members | missing).items()))
        self._generation, self._newest = shared.generation, max(self._newest, shared.number)
        if members != self._reported or number > self._last:
            if number < self._last:
                number = 0  # a client can't tell members which numbers it has seen
            self._reported, self._last = members, max(self._last, number)
            services.members_seen(tuple(members.values()), number)

    def _log_unreadable(self, services: ClusterServices, unreadable: Mapping[str, str]) -> None:
        for name, reason in unreadable.items():
            if name not in self._unreadable and len(self._unreadable) < REPORTED_UNREADABLE_MAX:
                self._unreadable.add(name)
                log.error("a row of the member list is not readable", **log_fields(services), row=name, error=reason)

    def __repr__(self) -> str:
        seen = "not started" if self._services is None else f"{len(self._reported or ())} members"
        return f"{type(self).__name__}({self._registry}, {seen})"
