"""SeedProvider: members find each other through a list of addresses. There is no registry.

    Cluster(provider=SeedProvider("10.0.0.1:8090", "10.0.0.2:8090"), ...)

A process asks at each of these addresses which member is there, and which others that one knows. One answer is enough
to find them all. From then on it asks every member, again and again, and no longer reports one that has not answered
for one `ttl_s`. Gossip mostly gives up a dead member earlier. While it knows no seed, or no other member, it also asks
at the addresses of former members: they may be the other part of a split cluster.

A process of another cluster that answers at a seed counts as no answer: addresses are given to other machines. Only a
process that finds no member, and is no seed itself, takes it for its own error and doesn't start.

A seed that was restarted can't tell itself from the first member of a new cluster. So a process that finds no
member that knows the cluster waits until the members would have found it. Where the lookup decides by views, it joins
after that time. Otherwise it joins at once, and stops after that time if the members have other settings.

Where the lookup decides by views, a member also names those that join or leave. So a new member knows of all that may
run grains, also if the one that it has asked leaves at once.

Members have no common list, so this is no `OrderedProvider`. Use it with the database lookup, whose leases decide who
may act.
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
from dbgrains.membership.join_check import ASKS_AGAIN_S
from dbgrains.model.topology import Member
from dbgrains.remote.handshake import HandshakeRefusedError, RefusalCode
from dbgrains.remote.transport.addresses import join, split
from dbgrains.remote.transport.dialing import addresses_of

SERVICE: Final = "@introduction"
"""Name under which each member answers which one it is, and which others it knows."""

TIMEOUT_S: Final = 1.0
"""Longest time for an answer, and for the lookup of a name."""

FOUND_WITHIN_POLLS: Final = 3
"""Members ask at the address of a seed again when its former process has been silent for one `ttl_s`, and so many polls
later at most."""

FORMER_MAX: Final = 16
"""Addresses of former members that are remembered: the latest. One that answers is enough to find all."""

log = get_logger(__name__)


class SeedProvider:
    """The provider for a few machines with known addresses.

    `addresses` are those of some members, as `host:port`. All members can have the same list: the own address in it
    does no harm. A name may stand for several addresses, and each of them is asked. `poll_interval_s` is the pause
    between two questions to a member.
    """

    def __init__(self, *addresses: str, poll_interval_s: float = 1.0) -> None:
        if not addresses:
            raise ConfigError('SeedProvider: got no address; expected some, as in SeedProvider("10.0.0.1:8090")')
        for address in addresses:
            if not isinstance(address, str):
                raise ConfigError(f"SeedProvider: got {address!r:.80}; expected texts such as '10.0.0.1:8090'")
            if "," in address:
                raise ConfigError(
                    f"SeedProvider: got {address!r:.200}; expected one text for each: *addresses.split(',')"
                )
            split(address)
        self._seeds = tuple(dict.fromkeys(addresses))
        self._interval_s = check_positive("SeedProvider: poll_interval_s", poll_interval_s, maximum=60)
        self._services: ClusterServices | None = None
        self._addresses: list[str] = []
        """Addresses of the other members, then of former ones, the latest first. Kept when this process joins again."""
        self._reset()

    def _reset(self) -> None:
        self._refreshing = RefreshLoop()
        self._answered: dict[str, tuple[Member, float]] = {}
        """The other members by id, and when they last answered."""
        self._met: dict[str, Member] = {}
        """Members that have asked or answered, until they give no answer. Only where the lookup decides by views."""
        self._found: dict[str, str] = {}
        """Id of the process that has answered at a seed's address. A member may advertise another address."""
        self._silent: dict[str, str] = {}
        """Seeds and members that gave no answer the last time, and why."""
        self._gone: set[str] = set()
        """Ids of listed members whose process was not at its address the last time. A new one may be there."""
        self._strangers: dict[str, str] = {}
        """Seeds at which a process of another cluster answered the last time, and what was said."""
        self._seed_addresses: set[str] = set()
        """Addresses that the seeds stood for the last time."""
        self._alone_until = math.inf
        """Time until which this process may find no other member without a warning."""
        self._reported: frozenset[Member] | None = None
        self._waits_until = math.inf
        """End of the wait to be found. It is over at once when a member answers that doesn't wait."""

    async def start(self, services: ClusterServices) -> None:
        """Ask the seeds once and report the members, then go on in the background. The first member finds no other,
        and waits if its lookup decides by views.

        Raises HandshakeError if only another cluster is at the seeds.
        """
        if self._services is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        self._reset()
        self._services = services
        self._alone_until = services.clock.now() + services.config.lease.ttl_s
        if not services.is_client:
            services.serve(SERVICE, lambda question, asker: self._introduce(services, question, asker))
        try:
            await self._ask_all(services)
            is_seed = services.member.address in self._seed_addresses or services.member.id in self._found.values()
            if self._strangers and not self._answered and not is_seed:
                reason = "; ".join(self._strangers.values())
                raise HandshakeError(f"this process cannot join cluster {services.cluster_name!r}: {reason}")
            if not services.is_client and self._waits(services):
                await self._wait_to_be_found(services)
        except BaseException:
            self._services = None
            raise
        self._refreshing.start(services, lambda: self._ask_all(services), interval_s=self._interval_s)

    async def stop(self, *, graceful: bool) -> None:
        self._services = None
        await self._refreshing.stop()

    async def _wait_to_be_found(self, services: ClusterServices) -> None:
        """Go on asking while only this process, and others that wait, are known: the members may run its grains."""
        lease = services.config.lease
        wait_s = lease.ttl_s + FOUND_WITHIN_POLLS * self._interval_s
        self._waits_until = services.clock.now() + wait_s
        if not services.uses_views:  # leases decide who may act
            # A member counts when it asks again, and one of its questions may come just too early for that.
            services.expect_members(wait_s + 2 * ASKS_AGAIN_S + self._interval_s)
            return
        log.warning("no member found, waits to be found by one", **log_fields(services), for_s=wait_s)
        while self._waits(services):
            await asyncio.sleep(min(self._interval_s, lease.renew_interval_s))
            await self._ask_all(services)

    def _waits(self, services: ClusterServices) -> bool:
        return services.clock.now() < self._waits_until

    async def _ask_all(self, services: ClusterServices) -> bool:
        """Ask all members, and the seeds at which no member is known. Report those that have answered lately."""
        me, ttl_s = services.member.id, services.config.lease.ttl_s
        others = [member for member in services.topology.members if member.id != me]
        self._silent = {}
        self._strangers = {}
        known = self._met | {member.id: member for member in others}
        gone, self._gone = self._gone, set()
        seeds = await self._unknown_seeds(services, [member for member in others if member.id not in gone])
        asking, asked = [*known.values(), *seeds], {me}
        while asking:
            answers = await asyncio.gather(*(self._ask(services, one) for one in asking))
            named: dict[str, Member] = {}
            for one, answer in zip(asking, answers, strict=True):
                asked.add(one.id)
                if isinstance(answer, str):
                    self._silent[one.address] = answer
                    self._met.pop(one.id, None)
                    continue
                id, members = answer
                asked.add(id)
                if not one.id:
                    self._found[one.address] = id
                if id != me:
                    self._answered[id] = (members[id], services.clock.now())
                    if services.uses_views:
                        self._met[id] = members[id]
                named |= members
            # Members that only others name are asked as well: what others say proves nothing, they may have it from us.
            asking = [member for id, member in named.items() if id not in asked]
        now = services.clock.now()
        self._answered = {id: (member, at) for id, (member, at) in self._answered.items() if now - at < ttl_s}
        found = frozenset(member for member, _ in self._answered.values())
        present = {member.address for member in found}
        former = [address for address in self._addresses if address not in present]
        self._addresses = [*sorted(present), *former[:FORMER_MAX]]
        if not services.is_client:
            found |= {services.member}
        if found != self._reported:
            self._reported = found
            services.members_seen(sorted(found, key=lambda member: member.id))
        if self._answered:
            self._alone_until = now + ttl_s
        elif self._silent and now >= self._alone_until:
            self._alone_until = math.inf  # once is enough, until there was another member
            log.warning("no other member at the seeds", **log_fields(services), seeds=self._silent)
        return True

    async def _unknown_seeds(self, services: ClusterServices, others: Sequence[Member]) -> list[Member]:
        """The addresses to ask at which no known member is, as members without an id."""
        known = {services.member.id, *(member.id for member in others)}
        theirs = {services.member.address, *(member.address for member in others)}
        resolved = await asyncio.gather(*map(self._resolve, self._seeds))
        addresses = self._seed_addresses = {address for some in resolved for address in some}
        self._found = {address: id for address, id in self._found.items() if address in addresses and id in known}
        if not others or not (self._found or addresses & theirs):
            addresses = addresses.union(self._addresses)
        return [Member("", address) for address in sorted(addresses - theirs - self._found.keys())]

    async def _resolve(self, seed: str) -> list[str]:
        """The addresses to ask: the seed itself, or all that its name stands for if there are several.

        A name with one address is kept, because the certificate of the member may carry it.
        """
        host, port = split(seed)
        try:
            resolved = await addresses_of(host, port, timeout_s=TIMEOUT_S)
        except OSError as error:  # TimeoutError is one
            self._silent[seed] = f"no address of {host}: {error.strerror or 'the name server is silent'}"
            return []
        found = sorted({join(address[0], port) for _, address in resolved})
        return found if len(found) > 1 else [seed]

    async def _ask(self, services: ClusterServices, member: Member) -> tuple[str, dict[str, Member]] | str:
        """Id of the process that answers there, and the members that it knows; or the reason why there is none."""
        question = {"member": _text_of(services.member)} if services.uses_views and not services.is_client else {}
        try:
            answer = msgspec.convert(await services.ask(member, SERVICE, question, TIMEOUT_S), _Introduction)
        except (DbgrainsError, msgspec.ValidationError) as error:
            is_stranger = isinstance(error, HandshakeRefusedError) and error.code is RefusalCode.CLUSTER
            if is_stranger and member.address in self._seed_addresses:
                self._strangers[member.address] = str(error)
            if isinstance(error, DbgrainsError) and contact_of(error) is Contact.REFUSED:
                self._gone.add(member.id)
            return str(error) or type(error).__name__
        members, unreadable = read_members({id: msgspec.Raw(data.encode()) for id, data in answer.members.items()})
        if answer.id not in members:
            return f"its data can't be read: {unreadable}"
        if not answer.waits:
            self._waits_until = -math.inf
        return answer.id, members

    def _introduce(self, services: ClusterServices, question: object, asker: str | None) -> object:
        """Say which member this is and which others it knows, and remember the one that asks."""
        text = question.get("member") if isinstance(question, dict) else None
        if asker is not None and asker != services.member.id and isinstance(text, str):
            self._met |= read_members({asker: msgspec.Raw(text.encode())})[0]
        members = self._met | {one.id: one for one in (*services.topology.members, services.member)}
        described = {id: _text_of(member) for id, member in members.items()}
        return msgspec.to_builtins(_Introduction(services.member.id, described, self._waits(services)))

    def __repr__(self) -> str:
        seen = "not started" if self._services is None else f"{len(self._reported or ())} members"
        return f"SeedProvider({', '.join(self._seeds)}, {seen})"


class _Introduction(msgspec.Struct, frozen=True):
    """The answer of a member. It travels as a dict, so that releases may add to it."""

    id: str
    members: dict[str, str]
    """The `MemberData` of all members that it knows, itself included, as JSON."""

    waits: bool = False
    """True while it waits to be found: it may know none of the members that run grains."""


def _text_of(member: Member) -> str:
    return bytes(describe(member)).decode()
