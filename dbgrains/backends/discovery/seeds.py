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

import asyncio
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final, NamedTuple

import msgspec

from dbgrains.backends.discovery.kv_rules import describe, read_members
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.config.durations import check_seconds
from dbgrains.core.membership.failure_detector import Contact
from dbgrains.core.membership.gossiper import contact_of
from dbgrains.errors import AlreadyStartedError, ConfigError, DbgrainsError, HandshakeError
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.model.topology import Member
from dbgrains.remote.handshake import HandshakeRefusedError, RejectionCode
from dbgrains.remote.transport.addresses import join, split
from dbgrains.remote.transport.dialing import addresses_of

SERVICE: Final = "@introduction"
"""The service through which a member returns its id and the members it knows."""

ANY_ID: Final = ""
"""The member id that addresses whichever process listens at an address."""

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
    With TLS, the certificates of the seeds behind such a name must contain their IP addresses.

    One seed's response is enough to find the whole cluster. Name at least two, because a process that starts while no
    seed is running forms its own cluster until one returns. If its settings differ from the others', it never merges,
    and you must stop it.

    Use this provider together with Redis. With the partition or consistent-hash lookup, a grain can be activated twice
    during a partition, and a process that finds no member delays its start by up to `ttl_s` plus three times
    `poll_interval_s`.
    """

    def __init__(self, *addresses: str, poll_interval_s: float | timedelta = 1.0) -> None:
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
        self._addresses = _AddressBook(seeds=tuple(dict.fromkeys(addresses)))
        self._interval_s = check_seconds("SeedProvider: poll_interval_s", poll_interval_s, maximum=60)
        self._refreshing = RefreshLoop()
        self._poller: _Poller | None = None

    async def start(self, services: ClusterServices) -> None:
        """Poll the seeds, report the members, and continue in the background.

        With a view-based lookup, the first member of a cluster waits for the discovery period. Raises HandshakeError if
        the only seeds that respond belong to another cluster.
        """
        if self._poller is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        self._refreshing = RefreshLoop()
        # A process that rejoins keeps only the addresses of its peers, in case the seeds are down.
        self._addresses = _AddressBook(self._addresses.seeds, peers=self._addresses.peers)
        poller = self._poller = _Poller(services, self._addresses)
        if not services.is_client:
            services.serve(SERVICE, poller.respond)
        try:
            await poller.poll()
            poller.raise_if_wrong_cluster()
            if not services.is_client and poller.is_discovering:
                await poller.wait_to_be_found(self._interval_s)
        except BaseException:
            self._poller = None
            raise
        self._refreshing.start(services, poller.poll, interval_s=self._interval_s)

    async def stop(self, *, graceful: bool) -> None:
        self._poller = None
        await self._refreshing.stop()

    def __repr__(self) -> str:
        seen = "not started" if self._poller is None else f"{len(self._poller.reported or ())} members"
        return f"SeedProvider({', '.join(self._addresses.seeds)}, {seen})"


class _Poller:
    """Finds the members of a cluster by asking seed addresses and peers which members they know. A peer is listed only
    if it has itself responded within one TTL. If `services.uses_views`, the member list alone assigns the grains, so
    overlooking a member could activate a grain twice."""

    def __init__(self, services: ClusterServices, addresses: _AddressBook) -> None:
        self._services = services
        self._addresses = addresses
        self._failures = _Failures()
        self._peers: dict[str, _Peer] = {}
        self._contacts: dict[str, Member] = {}
        """For view-based lookups: members that have polled this one or responded, until a poll of them fails. Unlike
        the topology, this includes joining and leaving members."""
        self.reported: frozenset[Member] | None = None
        self._warn_if_alone_at = services.clock.now() + services.config.lease.ttl_s
        self._discovery_ends_at = math.inf

    @property
    def is_discovering(self) -> bool:
        """True while the cluster may have members that this process has not found.

        This ends when an *established* member responds (one that is no longer discovering itself), or when the period
        that `wait_to_be_found` sets has passed.
        """
        return self._services.clock.now() < self._discovery_ends_at

    def raise_if_wrong_cluster(self) -> None:
        """Raise HandshakeError if the last poll found only other clusters. A seed may still start its own cluster."""
        if self._failures.other_clusters and not self._peers and not self._addresses.is_seed(self._services.member):
            reason = "; ".join(self._failures.other_clusters.values())
            raise HandshakeError(f"this process cannot join cluster {self._services.cluster_name!r}: {reason}")

    async def wait_to_be_found(self, poll_interval_s: float) -> None:
        """Give existing members time to find this process, which has found no established member.

        A restarted seed cannot tell whether the cluster is new. If it is not, its members will soon poll this address.
        """
        services, lease = self._services, self._services.config.lease
        wait_s = lease.ttl_s + FOUND_WITHIN_POLLS * poll_interval_s
        self._discovery_ends_at = services.clock.now() + wait_s
        if not services.uses_views:
            # Leases prevent duplicate activations, so there is no need to wait. This call starts a timer instead: if
            # most of the members that have found us by then have incompatible settings, this process stops.
            services.expect_members(wait_s + poll_interval_s)
            return
        log.warning("no member found, waits to be found by one", **log_fields(services), for_s=wait_s)
        while self.is_discovering:  # a response from an established member ends this early
            await asyncio.sleep(min(poll_interval_s, lease.renew_interval_s))
            await self.poll()

    async def poll(self) -> bool:
        """Ask every known member and every seed for its members, and report the result to the cluster.

        A member is polled by its id. If we know of no member at the address of a seed or a former peer, that address is
        polled with `ANY_ID`, which any process accepts. Always returns True, which keeps the refresh loop running.
        """
        me = self._services.member
        listed = {member.id: member for member in self._services.topology.members if member.id != me.id}
        polled_by_id = self._contacts | listed
        # If a member refused the last poll, a new process may have its address.
        still_at_address = [member for member in listed.values() if member.id not in self._failures.refused_ids]
        self._failures = _Failures()
        await self._addresses.resolve_seeds(self._failures)
        self._addresses.drop_stale_seed_ids([me, *still_at_address])
        polled_by_address = [Member(ANY_ID, address) for address in self._addresses.unidentified(me, still_at_address)]

        await self._poll_transitively([*polled_by_id.values(), *polled_by_address])
        self._report_members()
        self._warn_if_alone()
        return True

    async def _poll_transitively(self, targets: Sequence[Member]) -> None:
        """Poll `targets`, then the members that their responses name, and so on.

        Being named does not prove a member alive: two peers could repeat a dead member to each other forever.
        """
        polled_ids = {self._services.member.id}
        while targets:
            responses = await asyncio.gather(*map(self._poll_one, targets))
            named: dict[str, Member] = {}
            for target, response in zip(targets, responses, strict=True):
                polled_ids.add(target.id)
                if isinstance(response, _Response):
                    polled_ids.add(response.sender.id)  # differs from `target.id` if we only had an address
                    self._record_response(target, response.sender)
                    named |= response.members
                else:
                    self._failures.errors[target.address] = response
                    self._contacts.pop(target.id, None)
            targets = [member for member in named.values() if member.id not in polled_ids]

    async def _poll_one(self, target: Member) -> _Response | str:
        """Ask one process for its identity and the members that it knows. Returns an error message on failure."""
        services = self._services
        # Introduce ourselves, so that the target can name us to others even while it does not list us.
        request = {"member": _to_json(services.member)} if services.uses_views and not services.is_client else {}
        try:
            response = msgspec.convert(await services.ask(target, SERVICE, request, TIMEOUT_S), _Introduction)
        except (DbgrainsError, msgspec.ValidationError) as error:
            self._failures.classify(target, error, is_seed=target.address in self._addresses.resolved_seeds)
            return str(error) or type(error).__name__
        members, unreadable = read_members({id: msgspec.Raw(data.encode()) for id, data in response.members.items()})
        if response.id not in members:
            return f"its member data is unreadable: {unreadable}"
        is_established = not response.waits
        if is_established:  # it knows the members that run grains, so we need not wait for them to find us
            self._discovery_ends_at = -math.inf
        return _Response(sender=members[response.id], members=members)

    def _record_response(self, target: Member, sender: Member) -> None:
        """Record that `sender` is alive. If `target` was only an address, also record which member listens there."""
        if target.id == ANY_ID:
            self._addresses.seed_ids[target.address] = sender.id
        if sender.id != self._services.member.id:  # a seed address may lead to this process
            self._peers[sender.id] = _Peer(sender, responded_at=self._services.clock.now())
            if self._services.uses_views:
                self._contacts[sender.id] = sender

    def _report_members(self) -> None:
        """Drop the peers that have not responded for one TTL, and pass the member list to the cluster if it changed."""
        services = self._services
        now, ttl_s = services.clock.now(), services.config.lease.ttl_s
        self._peers = {id: peer for id, peer in self._peers.items() if now - peer.responded_at < ttl_s}
        members = frozenset(peer.member for peer in self._peers.values())
        self._addresses.update_peers({member.address for member in members})
        if not services.is_client:
            members |= {services.member}
        if members != self.reported:
            self.reported = members
            services.members_seen(sorted(members, key=lambda member: member.id))

    def _warn_if_alone(self) -> None:
        """Log the errors of the polls once this process has had no peer for one TTL."""
        now = self._services.clock.now()
        if self._peers:
            self._warn_if_alone_at = now + self._services.config.lease.ttl_s
        elif self._failures.errors and now >= self._warn_if_alone_at:
            self._warn_if_alone_at = math.inf  # log once, until another member has been seen
            log.warning("no other member at the seeds", **log_fields(self._services), seeds=self._failures.errors)

    def respond(self, request: object, sender_id: str | None) -> object:
        """Respond to a poll with all members that this one knows, and record the sender if it has introduced itself."""
        me = self._services.member
        sender_json = request.get("member") if isinstance(request, dict) else None
        if sender_id is not None and sender_id != me.id and isinstance(sender_json, str):
            introduced, _unreadable = read_members({sender_id: msgspec.Raw(sender_json.encode())})
            self._contacts |= introduced
        members = self._contacts | {member.id: member for member in (*self._services.topology.members, me)}
        described = {id: _to_json(member) for id, member in members.items()}
        return msgspec.to_builtins(_Introduction(me.id, described, waits=self.is_discovering))


@dataclass(slots=True)
class _AddressBook:
    """The addresses at which unknown members may be found: those of the configured seeds, and of former peers."""

    seeds: tuple[str, ...]
    resolved_seeds: set[str] = field(default_factory=set)
    seed_ids: dict[str, str] = field(default_factory=dict)
    """The id of the member that responded at each seed address. The member may advertise a different address."""
    peers: list[str] = field(default_factory=list)
    """The addresses of current peers, then of former ones, newest first."""

    def is_seed(self, member: Member) -> bool:
        return member.address in self.resolved_seeds or member.id in self.seed_ids.values()

    def update_peers(self, current: Collection[str]) -> None:
        former = [address for address in self.peers if address not in current]
        self.peers = [*sorted(current), *former[:FORMER_MAX]]

    def drop_stale_seed_ids(self, members: Sequence[Member]) -> None:
        """Keep only the ids of `members`. If a seed's member is gone, its address is polled to find a successor."""
        member_ids = {member.id for member in members}
        self.seed_ids = {
            address: id for address, id in self.seed_ids.items() if address in self.resolved_seeds and id in member_ids
        }

    def unidentified(self, me: Member, others: Sequence[Member]) -> list[str]:
        """Return the addresses to poll that belong neither to this process nor to one of the `others`."""
        identified = {member.address for member in (me, *others)}
        identified.update(self.seed_ids)  # a seed address can differ from the one that its member advertises
        candidates = set(self.resolved_seeds)
        # The sides of a partition normally find each other at a seed. Former peers serve if the seeds are down.
        reaches_a_seed = any(address in identified for address in self.resolved_seeds)
        if not others or not reaches_a_seed:
            candidates.update(self.peers)
        return sorted(candidates - identified)

    async def resolve_seeds(self, failures: _Failures) -> None:
        per_seed = await asyncio.gather(*(_resolve(seed, failures) for seed in self.seeds))
        self.resolved_seeds = {address for addresses in per_seed for address in addresses}


async def _resolve(seed: str, failures: _Failures) -> list[str]:
    """Resolve a seed such as "shop:8090" to the addresses to poll. If that fails, record the error and return none."""
    host, port = split(seed)
    try:
        resolved = await addresses_of(host, port, timeout_s=TIMEOUT_S)
    except OSError as error:  # includes TimeoutError
        failures.errors[seed] = f"no address of {host}: {error.strerror or 'the DNS lookup timed out'}"
        return []
    addresses = sorted({join(socket_address[0], port) for _, socket_address in resolved})
    # A name with a single address stays unresolved, because the member's certificate may be issued for that name.
    return addresses if len(addresses) > 1 else [seed]


@dataclass(slots=True)
class _Failures:
    """The failures of one round of polls."""

    errors: dict[str, str] = field(default_factory=dict)
    """The error message for each address."""
    other_clusters: dict[str, str] = field(default_factory=dict)
    """The rejection from each seed address that belongs to another cluster."""
    refused_ids: set[str] = field(default_factory=set)
    """The members whose address refused the poll, so that another process may be listening there by now."""

    def classify(self, target: Member, error: Exception, *, is_seed: bool) -> None:
        if is_seed and isinstance(error, HandshakeRefusedError) and error.code is RejectionCode.CLUSTER:
            self.other_clusters[target.address] = str(error)
        if isinstance(error, DbgrainsError) and contact_of(error) is Contact.REFUSED:
            self.refused_ids.add(target.id)


class _Peer(NamedTuple):
    member: Member
    responded_at: float


class _Response(NamedTuple):
    sender: Member
    members: dict[str, Member]


class _Introduction(msgspec.Struct, frozen=True):
    """The response to a poll. It is sent as a dict, so that later releases can add fields."""

    id: str
    members: dict[str, str]
    """The JSON `MemberData` of all members that the sender knows, including itself."""

    waits: bool = False
    """True during the sender's discovery period, when it may not know the members that run grains."""


def _to_json(member: Member) -> str:
    return bytes(describe(member)).decode()
