"""A cluster provider that keeps the membership list in Redis, with one expiring row per member.

A member renews its row and reads the list in one round trip (`_renew`, `lua/membership/beat.lua`). Rows expire by the
server's clock, and a member deletes its row when it leaves. Clients only read. While Redis is unavailable the last list
is kept, because an outage says nothing about the members.

The server numbers the lists, so they are totally ordered views (`OrderedProvider`). A list has no number for
`quarantine_s` after its creation or possible data loss (`lua/membership/_history.lua`). Cases marked * apply only if
the lookup relies on views for ownership (`uses_views`).

    Situation                                   Behavior
    ------------------------------------------  ----------------------------------------------------------------
    Redis down or slow, or its clock jumps      keep the last list; rows barely age while no member can renew
    * no list was readable for a long time      stop renewing, so that our row expires
    data loss (restart, failover, FLUSHALL)     re-register under the same ID; keep the last list for a quarantine
    * data loss, and we missed renewals         do not extend our registration locally until the quarantine ends
    our row was removed from an intact list     end this incarnation (`services.lost`). Without views, a member
                                                whose row had merely expired re-registers
    another member's row was deleted            no view number for a quarantine, during which that member stops
    another process registered our ID           fail to start, or end this incarnation
    another member registered our address       the older member ends, and is rejected while the newer one lives
    * the majority blocked this member          end this incarnation; its row expires before others take over
    * this process rejoins after its removal    register only when the majority can reach it
"""

import asyncio
import math
from collections.abc import Mapping, Sequence
from functools import lru_cache
from typing import Any, Final

import msgspec

from dbgrains.backends.discovery.kv_rules import (
    UNREAD_TTLS,
    Standing,
    describe,
    read_member,
    standing,
    used_twice,
    with_members_yet_to_register,
)
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.backends.redis.client.client import ScriptClient, microseconds
from dbgrains.backends.redis.client.command_queue import ClientFactory
from dbgrains.backends.redis.client.opening import RedisAccess
from dbgrains.backends.redis.client.script import packaged_scripts
from dbgrains.backends.redis.client.url import Deployment, Password, database_of, is_loopback, parse_deployment
from dbgrains.backends.redis.client.url_options import RedisTls
from dbgrains.errors import (
    AlreadyStartedError,
    ClusterNotRunningError,
    ConfigError,
    StorageConfigError,
    StorageCorruptError,
    StorageError,
    StorageUnavailableError,
)
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logs.logger import get_logger
from dbgrains.model.topology import Member
from dbgrains.remote.verified_peers import Renewal

_UNNUMBERED: Final = 0
"""Reported instead of a list's number if other processes may not see the same members under that number."""

_SCRIPTS: Final = packaged_scripts("membership")

_member: Final = lru_cache(maxsize=1024)(read_member)  # every renewal reads all rows, and they rarely change

log = get_logger(__name__)


class RedisProvider:
    """The cluster provider for Redis (6.2 or newer) and Valkey.

    `url` names one server, Sentinels or a Redis Cluster, as for `RedisIdentityStorage`, and may be the same server. The
    renewal interval, TTL and timeout come from the cluster's `LeaseConfig`. `allow_eviction` accepts a server that may
    drop keys.
    """

    def __init__(
        self,
        url: str,
        *,
        username: str | None = None,
        password: Password | None = None,
        tls: RedisTls | None = None,
        allow_eviction: bool = False,
        sentinel_username: str | None = None,
        sentinel_password: Password | None = None,
        client_factory: ClientFactory | None = None,
    ) -> None:
        deployment = parse_deployment(
            url,
            username=username,
            password=password,
            tls=tls,
            sentinel_username=sentinel_username,
            sentinel_password=sentinel_password,
        )
        self._redis = RedisAccess(deployment, connections=1, allow_eviction=allow_eviction, factory=client_factory)
        self._services: ClusterServices | None = None
        self._reset()
        self._yields_to = ""
        """The ID of a newer member that has registered our address. It survives a rejoin."""

    @property
    def deployment(self) -> Deployment:
        """The servers in the URL."""
        return self._redis.deployment

    def _reset(self) -> None:
        self._keys: list[str] = []
        self._generation = ""
        self._reported: dict[str, Member] | None = None
        self._keep_until = -math.inf
        """After possible data loss, members that are missing from the list are still reported until this time."""
        self._unreadable: set[str] = set()
        self._view = 0
        self._registered_until = math.inf
        self._has_withdrawn = False
        self._waits = False
        """True while it is unknown whether the cluster has moved to a view without this member."""
        self._refreshing = RefreshLoop()

    async def start(self, services: ClusterServices) -> None:
        """Register and report the list once, then keep renewing in the background.

        Raises a StorageError if Redis is unusable, and ConfigError if a live member with the same address has displaced
        this process.
        """
        if self._redis.client is not None:
            raise AlreadyStartedError(f"the provider of cluster {services.cluster_name!r} is already started")
        lease = services.config.lease
        tag = f"{{dg:{services.cluster_name}:members}}"
        self._reset()
        self._keys = [f"{tag}:M", f"{tag}:R"]
        self._services = services
        try:
            client = await self._redis.open(
                services.cluster_name, timeout_s=lease.storage_timeout_s, reads_only=services.is_client
            )
            if services.uses_views and not services.is_client:
                # The member list assigns the grains, so a dead member's grains are unavailable until it is unlisted.
                # Renewals carry our votes to block members, so renew as soon as we declare one dead.
                services.on_block(lambda _: self._refreshing.refresh_soon())
                await self._wait_until_reached(services, client)  # do not own grains that no peer can call
            await self._renew(services, client)
        except BaseException:
            has_joined = self._reported is not None
            await self.stop(graceful=has_joined)  # a graceful stop deregisters
            raise
        self._refreshing.start(services, lambda: self._renew(services, client))

    async def stop(self, *, graceful: bool) -> None:
        services, self._services = self._services, None
        client = self._redis.client
        if client is None or services is None:
            return
        try:
            await self._refreshing.stop()
            if graceful and not services.is_client:
                await client.run(_SCRIPTS["leave"], self._keys, (services.member.id,), lease=True)
        except StorageError as error:
            log.warning("failed to deregister, the registration will expire", **log_fields(services), error=str(error))
        finally:
            await self._redis.close()

    async def withdraw(self) -> None:
        services, client = self._services, self._redis.client
        if services is not None and client is not None:
            self._has_withdrawn = True
            await self._renew(services, client)

    def refresh(self) -> None:
        self._refreshing.refresh_soon()

    @property
    def trouble(self) -> str:
        return self._refreshing.trouble

    async def entry_left_s(self, member_id: str) -> float:
        """Return the time until a member's registration expires; 0 or less if it has expired or is missing."""
        if self._redis.client is None:
            raise ClusterNotRunningError("the provider is not started")
        left_us = await self._redis.client.run(_SCRIPTS["entry"], self._keys, (member_id,), lease=True)
        return 0.0 if left_us is None else int(left_us) / 1_000_000

    async def _read_renewals(self) -> Mapping[str, Renewal]:
        """Implements `RenewalSource`."""
        if self._redis.client is None:
            raise StorageUnavailableError("the provider is not started")
        rows = await self._run(self._redis.client, "renewals", (database_of(self.deployment),))
        return {
            id.decode(errors="replace"): Renewal(int(number), bool(is_original)) for id, number, is_original in rows
        }

    async def _wait_until_reached(self, services: ClusterServices, client: ScriptClient) -> None:
        """Wait until the majority can reach this process. If listed earlier, it would own unreachable grains."""
        lease = services.config.lease
        has_warned = False
        while True:
            match await self._read_list(services, client, strict=True):
                case [b"OK", bytes(), bytes(), *rows]:
                    members = tuple(self._readable(services, rows).values())
                case other:
                    raise _invalid_reply(other)
            if await services.is_reached_by(members):
                return
            if not has_warned:
                has_warned = True
                log.warning(
                    "joins again when the majority of the members reaches it",
                    **log_fields(services),
                    address=services.member.address,
                    members=[member.id for member in members],
                )
            await asyncio.sleep(lease.renew_interval_s * services.random.uniform(0.9, 1.0))

    async def _run(self, client: ScriptClient, script: str, arguments: Sequence[str | int]) -> Any:
        try:
            return await client.run(_SCRIPTS[script], self._keys, arguments, lease=True)
        except StorageCorruptError as error:  # the server does not name the key
            raise StorageCorruptError(f"{error}. {' and '.join(self._keys)}: expected hashes, or no keys") from error

    async def _read_list(self, services: ClusterServices, client: ScriptClient, *, strict: bool) -> Any:
        """Read the list without renewing. `strict` skips expired rows even if no member is left to renew."""
        lease = services.config.lease
        return await self._run(client, "list", (microseconds(lease.ttl_s), microseconds(lease.gap_s), int(strict)))

    async def _send_heartbeat(self, services: ClusterServices, client: ScriptClient) -> Any:
        """Register or renew this member's row in the member list. `beat.lua` describes the arguments and the reply.

        If the list alone assigns the grains (`uses_views`), two more rules apply. A member whose row has expired is
        removed. And each member votes against the peers that it has declared dead: a majority stops their renewals.
        """
        lease, member = services.config.lease, services.member
        ttl_us, gap_us = microseconds(lease.ttl_s), microseconds(lease.gap_s)
        data = bytes(describe(member, withdrawn=self._has_withdrawn)).decode()
        uses_views = int(services.uses_views)
        block_votes = "\n".join(sorted(services.blocked & (self._reported or {}).keys())) if uses_views else ""
        arguments = (
            member.id, ttl_us,
            self._generation,  # changes after data loss, so the script can distinguish a lost row from a removal
            member.address, data,
            self._yields_to,  # the member that has taken our address, if any: we must not displace it in turn
            uses_views, block_votes,
            gap_us, microseconds(lease.quarantine_s),  # for detecting and surviving data loss
            self._view,  # the highest list number that we have seen
            int(is_loopback(self.deployment)), database_of(self.deployment),  # how we reach this database
        )  # fmt: skip
        return await self._run(client, "beat", arguments)

    async def _renew(self, services: ClusterServices, client: ScriptClient) -> bool:
        """Renew the row and read the list. Returns whether this member is still registered."""
        lease = services.config.lease
        is_list_stale = services.clock.boottime() >= self._registered_until + UNREAD_TTLS * lease.ttl_s
        if services.uses_views and self.trouble and is_list_stale:
            await self._read_list(services, client, strict=False)  # a member that cannot read must not stay listed
        began = services.clock.boottime()
        if services.is_client:
            reply = await self._read_list(services, client, strict=False)
        else:
            reply = await self._send_heartbeat(services, client)
        match reply:
            case [b"OK", bytes(generation), bytes(number), *rows] if number.isdigit():
                if not services.is_client:
                    largest_before = int(rows.pop(0))  # only a heartbeat's reply has it, ahead of the rows
                    match self._standing(services, generation.decode(), int(number), largest_before):
                        case Standing.IS_LOST:
                            services.lost("it may have been removed while the membership list was lost")
                            return False
                        case Standing.WAITS:
                            self._waits = True
                        case Standing.CONTINUES:
                            self._waits = False
                            self._registered_until = began + lease.ttl_s - lease.margin_s
                            services.registered_until(self._registered_until)
                self._report_list(services, generation.decode(), int(number), rows)
                return True
            case [b"TAKEN", bytes(), bytes(holder)] if holder == services.member.id.encode():
                if self._reported is None:
                    raise ConfigError(used_twice(services.member))
                services.lost(used_twice(services.member))
                return False
            case [b"TAKEN", bytes(), bytes(holder)]:
                raise ConfigError(
                    f"address {services.member.address} is advertised by member {holder.decode(errors='replace')} as "
                    "well, which is alive. Give each member an address of its own: "
                    "RemoteConfig(advertised_host=..., advertised_port=...)"
                )
            case [b"LOST", bytes(), b""] if not services.uses_views and began >= self._registered_until:
                log.warning("registration expired, registering again", **log_fields(services))
                self._generation = ""
                return await self._renew(services, client)
            case [b"LOST", bytes(), bytes(holder)]:
                self._lost(services, holder.decode(errors="replace"))
                return False
            case [b"REVOKED", bytes()]:
                services.lost("the majority of the members does not reach it, and has blocked it")
                return False
            case other:
                raise _invalid_reply(other)

    def _standing(self, services: ClusterServices, generation: str, number: int, largest_before: int) -> Standing:
        is_recreated = self._reported is not None and generation != self._generation
        sure_until = self._registered_until - (services.config.lease.left_after_break_s() if is_recreated else 0.0)
        if not services.uses_views or (services.clock.boottime() < sure_until and not self._waits):
            return Standing.CONTINUES
        return standing(
            is_recreated=is_recreated, waited=self._waits, number=number, last=self._view, largest_before=largest_before
        )

    def _lost(self, services: ClusterServices, holder: str) -> None:
        if holder:
            self._yields_to = holder
            log.error(
                "two members advertise one address: the newer one stays",
                **log_fields(services),
                address=services.member.address,
                newer=holder,
            )
            services.lost(f"member {holder} registered the same address {services.member.address}")
        else:
            services.lost("its registration was removed by others")

    def _report_list(self, services: ClusterServices, generation: str, view: int, rows: list[Any]) -> None:
        """Pass the member list to the cluster if it has changed.

        Its number, `view`, guarantees that all processes see the same members under it. So a list that may be
        incomplete or outdated is reported as `_UNNUMBERED`. A new `generation` means that Redis may have lost rows.
        """
        now = services.clock.now()
        if self._generation and generation != self._generation:  # empty before the first registration
            log.warning(
                "the member list may have lost members; they register again",
                **log_fields(services),
                help="Redis may have lost data in a restart, failover or flush, so members restore their registrations",
            )
            self._keep_until = now + services.config.lease.quarantine_s
        self._generation = generation

        members = self._readable(services, rows)
        if view == _UNNUMBERED and now < self._keep_until:
            members = with_members_yet_to_register(members, self._reported or {})
        members = dict(sorted(members.items()))

        has_unreadable_row = len(members) < len(rows) // 2  # as from a newer release; `rows` alternates IDs and data
        is_outdated = view < self._view  # a client has read from a server that is behind
        if has_unreadable_row or is_outdated:
            view = _UNNUMBERED
        has_changed = members != self._reported or view > self._view
        if has_changed:
            self._reported = members
            self._view = max(self._view, view)
            services.members_seen(tuple(members.values()), view)

    def _readable(self, services: ClusterServices, rows: list[Any]) -> dict[str, Member]:
        members: dict[str, Member] = {}
        for raw_id, data in zip(rows[::2], rows[1::2], strict=True):
            id = raw_id.decode(errors="replace")
            try:
                members[id] = _member(id, data)
            except (msgspec.MsgspecError, ValueError) as error:
                if id not in self._unreadable and len(self._unreadable) < 100:
                    self._unreadable.add(id)
                    log.error(
                        "a row of the member list is not readable", **log_fields(services), row=id, error=str(error)
                    )
        return members

    def __repr__(self) -> str:
        seen = "not started" if self._services is None else f"{len(self._reported or ())} members"
        return f"RedisProvider({self._redis.deployment}, {seen})"


def _invalid_reply(reply: object) -> StorageConfigError:
    return StorageConfigError(f"redis: the member list answered {reply!r:.120}, which is not a valid reply")
