"""Member discovery through a list of seed addresses, without a registry.

    Cluster(provider=SeedProvider("10.0.0.1:8090", "10.0.0.2:8090"), ...)

A process polls each seed for its member id and the members it knows, so one response is enough to find all members. It
then polls every member, and unlists any that has not responded for `ttl_s`. Gossip usually detects a crash sooner.
While it has no contact with a seed, or with any member, it also polls the addresses of former members, to heal
partitions.

A seed that belongs to another cluster is treated as down, because addresses get reassigned. A process fails to start
for that reason only if it finds no member and is not a seed itself.

A restarted seed cannot tell whether it is the first member of a new cluster. A process that finds no established member
therefore has a *discovery period*, long enough for existing members to find it. With a view-based lookup, it joins only
after that period. Otherwise it joins immediately, and stops after the period if the members' settings differ from its
own.

With a view-based lookup, responses also include joining and leaving members. A new member thus learns of every member
that may run grains, even if the one it polled leaves right afterwards.

Members share no common list, so this provider is unordered. Use it with the database lookup, whose leases prevent
duplicate activations.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from typing import Final

import msgspec

from dbgrains.backends.discovery.kv_rules import describe, read_members
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.config.checks import check_positive
from dbgrains.errors import AlreadyStartedError, ConfigError, DbgrainsError, HandshakeError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.membership.failure_detector import Contact
from dbgrains.membership.gossiper import contact_of
from dbgrains.model.topology import Member
from dbgrains.remote.handshake import HandshakeRefusedError, RejectionCode
from dbgrains.remote.transport.addresses import join, split
from dbgrains.remote.transport.dialing import addresses_of

SERVICE: Final = "@introduction"
"""The service through which a member returns its id and the members it knows."""

TIMEOUT_S: Final = 1.0
"""Timeout for a poll, and for a DNS lookup."""

FOUND_WITHIN_POLLS: Final = 3
"""Members find a restarted seed within `ttl_s` plus this many poll intervals."""

FORMER_MAX: Final = 16
"""The number of former members' addresses to keep polling. One response is enough to find all members."""

log = get_logger(__name__)


class SeedProvider:
    """A cluster provider for a few machines with known addresses.

    `addresses` are the `host:port` of some members. All members can use the same list, even if it includes their own
    address. If a name resolves to several addresses, each is polled. Members are polled every `poll_interval_s`.

    Name at least two seeds, and use this provider together with Redis. With a lookup that has no database, a grain can
    be activated twice during a partition, and a process that finds no member delays its start by up to `ttl_s` plus
    three times `poll_interval_s`.
    """

    def __init__(self, *addresses: str, poll_interval_s: float = 1.0) -> None:
        if not addresses:
            raise ConfigError('SeedProvider: got no address; expected some, as in SeedProvider("10.0.0.1:8090")')
        for address in addresses:
            if not isinstance(address, str):
                raise ConfigError(f"SeedProvider: got {address!r:.80}; expected strings such as '10.0.0.1:8090'")
            if "," in address:
                raise ConfigError(
                    f"SeedProvider: got {address!r:.200}; expected one argument per address: *addresses.split(',')"
                )
            split(address)
        self._seeds = tuple(dict.fromkeys(addresses))
        self._interval_s = check_positive("SeedProvider: poll_interval_s", poll_interval_s, maximum=60)
        self._services: ClusterServices | None = None
        self._addresses: list[str] = []
        """The addresses of current peers, then of former ones, newest first. Survives a rejoin."""
        self._reset()

    def _reset(self) -> None:
        self._refreshing = RefreshLoop()
        self._responded: dict[str, tuple[Member, float]] = {}
        """The other members by id, each with the time of its last response."""
        self._met: dict[str, Member] = {}
        """For view-based lookups: members that have contacted this one or responded, until a poll of them fails."""
        self._seed_ids: dict[str, str] = {}
        """The member id behind each seed address. The member may advertise a different address."""
        self._failures: dict[str, str] = {}
        """The error for each address that failed in the last poll."""
        self._gone: set[str] = set()
        """Listed members that refused the last poll. A new process may have taken over their address."""
        self._other_clusters: dict[str, str] = {}
        """The rejection from each seed that belonged to another cluster in the last poll."""
        self._seed_addresses: set[str] = set()
        """The addresses to which the seeds last resolved."""
        self._alone_until = math.inf
        """The time after which finding no other member is logged."""
        self._reported: frozenset[Member] | None = None
        self._discovery_ends_at = math.inf
        """The end of the discovery period. A response from an established member ends it early."""

    async def start(self, services: ClusterServices) -> None:
        """Poll the seeds, report the members, and continue in the background.

        With a view-based lookup, the first member of a cluster waits for the discovery period. Raises HandshakeError if
        the only seeds that respond belong to another cluster.
        """
        if self._services is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        self._reset()
        self._services = services
        self._alone_until = services.clock.now() + services.config.lease.ttl_s
        if not services.is_client:
            services.serve(SERVICE, lambda request, asker: self._introduce(services, request, asker))
        try:
            await self._poll(services)
            is_seed = services.member.address in self._seed_addresses or services.member.id in self._seed_ids.values()
            if self._other_clusters and not self._responded and not is_seed:
                reason = "; ".join(self._other_clusters.values())
                raise HandshakeError(f"this process cannot join cluster {services.cluster_name!r}: {reason}")
            if not services.is_client and self._is_discovering(services):
                await self._wait_to_be_found(services)
        except BaseException:
            self._services = None
            raise
        self._refreshing.start(services, lambda: self._poll(services), interval_s=self._interval_s)

    async def stop(self, *, graceful: bool) -> None:
        self._services = None
        await self._refreshing.stop()

    async def _wait_to_be_found(self, services: ClusterServices) -> None:
        """Run the discovery period. Existing members that this process has not found may be running grains."""
        lease = services.config.lease
        wait_s = lease.ttl_s + FOUND_WITHIN_POLLS * self._interval_s
        self._discovery_ends_at = services.clock.now() + wait_s
        if not services.uses_views:  # leases prevent duplicate activations, so there is no need to wait
            services.expect_members(wait_s + self._interval_s)
            return
        log.warning("no member found, waits to be found by one", **log_fields(services), for_s=wait_s)
        while self._is_discovering(services):
            await asyncio.sleep(min(self._interval_s, lease.renew_interval_s))
            await self._poll(services)

    def _is_discovering(self, services: ClusterServices) -> bool:
        return services.clock.now() < self._discovery_ends_at

    async def _poll(self, services: ClusterServices) -> bool:
        """Poll all members and unidentified seeds, and report the members that have responded recently."""
        me = services.member.id
        ttl_s = services.config.lease.ttl_s
        others = [member for member in services.topology.members if member.id != me]
        self._failures = {}
        self._other_clusters = {}
        known = self._met | {member.id: member for member in others}
        gone, self._gone = self._gone, set()
        seeds = await self._unknown_seeds(services, [member for member in others if member.id not in gone])
        pending = [*known.values(), *seeds]
        polled = {me}
        while pending:
            responses = await asyncio.gather(*(self._poll_one(services, one) for one in pending))
            named: dict[str, Member] = {}
            for one, response in zip(pending, responses, strict=True):
                polled.add(one.id)
                if isinstance(response, str):
                    self._failures[one.address] = response
                    self._met.pop(one.id, None)
                    continue
                id, members = response
                polled.add(id)
                if not one.id:
                    self._seed_ids[one.address] = id
                if id != me:
                    self._responded[id] = (members[id], services.clock.now())
                    if services.uses_views:
                        self._met[id] = members[id]
                named |= members
            # Poll members known only second-hand as well: our peers may merely be repeating what we sent them.
            pending = [member for id, member in named.items() if id not in polled]
        now = services.clock.now()
        self._responded = {id: (member, at) for id, (member, at) in self._responded.items() if now - at < ttl_s}
        found = frozenset(member for member, _ in self._responded.values())
        present = {member.address for member in found}
        former = [address for address in self._addresses if address not in present]
        self._addresses = [*sorted(present), *former[:FORMER_MAX]]
        if not services.is_client:
            found |= {services.member}
        if found != self._reported:
            self._reported = found
            services.members_seen(sorted(found, key=lambda member: member.id))
        if self._responded:
            self._alone_until = now + ttl_s
        elif self._failures and now >= self._alone_until:
            self._alone_until = math.inf  # log once, until another member has been seen
            log.warning("no other member at the seeds", **log_fields(services), seeds=self._failures)
        return True

    async def _unknown_seeds(self, services: ClusterServices, others: Sequence[Member]) -> list[Member]:
        """The addresses to poll that belong to no known member, as members with an empty id."""
        known = {services.member.id, *(member.id for member in others)}
        known_addresses = {services.member.address, *(member.address for member in others)}
        resolved = await asyncio.gather(*map(self._resolve, self._seeds))
        addresses = self._seed_addresses = {address for some in resolved for address in some}
        self._seed_ids = {address: id for address, id in self._seed_ids.items() if address in addresses and id in known}
        knows_a_seed = bool(self._seed_ids or addresses & known_addresses)
        if not others or not knows_a_seed:  # this may be a partition, so poll former members too
            addresses = addresses.union(self._addresses)
        return [Member("", address) for address in sorted(addresses - known_addresses - self._seed_ids.keys())]

    async def _resolve(self, seed: str) -> list[str]:
        """Resolve a seed to the addresses to poll.

        A name with a single address is returned unresolved, because the member's certificate may be issued for that
        name.
        """
        host, port = split(seed)
        try:
            resolved = await addresses_of(host, port, timeout_s=TIMEOUT_S)
        except OSError as error:  # TimeoutError is one
            self._failures[seed] = f"no address of {host}: {error.strerror or 'the DNS lookup timed out'}"
            return []
        found = sorted({join(address[0], port) for _, address in resolved})
        return found if len(found) > 1 else [seed]

    async def _poll_one(self, services: ClusterServices, member: Member) -> tuple[str, dict[str, Member]] | str:
        """Return the id of the process at the member's address and the members it knows, or an error message."""
        request = {"member": _to_json(services.member)} if services.uses_views and not services.is_client else {}
        try:
            response = msgspec.convert(await services.ask(member, SERVICE, request, TIMEOUT_S), _Introduction)
        except (DbgrainsError, msgspec.ValidationError) as error:
            is_other_cluster = isinstance(error, HandshakeRefusedError) and error.code is RejectionCode.CLUSTER
            if is_other_cluster and member.address in self._seed_addresses:
                self._other_clusters[member.address] = str(error)
            if isinstance(error, DbgrainsError) and contact_of(error) is Contact.REFUSED:
                self._gone.add(member.id)
            return str(error) or type(error).__name__
        members, unreadable = read_members({id: msgspec.Raw(data.encode()) for id, data in response.members.items()})
        if response.id not in members:
            return f"its member data is unreadable: {unreadable}"
        if not response.waits:
            self._discovery_ends_at = -math.inf
        return response.id, members

    def _introduce(self, services: ClusterServices, request: object, asker: str | None) -> object:
        """Respond to a poll, and record the member that sent it."""
        text = request.get("member") if isinstance(request, dict) else None
        if asker is not None and asker != services.member.id and isinstance(text, str):
            self._met |= read_members({asker: msgspec.Raw(text.encode())})[0]
        members = self._met | {one.id: one for one in (*services.topology.members, services.member)}
        described = {id: _to_json(member) for id, member in members.items()}
        return msgspec.to_builtins(_Introduction(services.member.id, described, self._is_discovering(services)))

    def __repr__(self) -> str:
        seen = "not started" if self._services is None else f"{len(self._reported or ())} members"
        return f"SeedProvider({', '.join(self._seeds)}, {seen})"


class _Introduction(msgspec.Struct, frozen=True):
    """The response to a poll. It is sent as a dict, so that later releases can add fields."""

    id: str
    members: dict[str, str]
    """The JSON `MemberData` of all members that the sender knows, including itself."""

    waits: bool = False
    """True during the sender's discovery period, when it may not know the members that run grains."""


def _to_json(member: Member) -> str:
    return bytes(describe(member)).decode()
