"""RedisProvider: members find each other through a list in Redis, where each has a row that runs out.

A member renews its row and reads the list in one round trip (`_renew`, `lua/membership/beat.lua`). A row that is not
renewed runs out on the server's clock, and a member that leaves removes its row. Clients only read. While Redis is away
the last list stays: that Redis can't be reached says nothing about members.

    what is found                               what happens
    ------------------------------------------  --------------------------------------------------------------
    Redis away, slow, its clock set forward     the last list stays; rows don't run out while no member could renew
    no list could be read for a long time       if the lookup decides by views, we don't renew: our row runs out
    the list, or a part of it, may be lost      members register again under their ids; the last list stays
    (a restart, a fail-over, FLUSHALL)          for one quarantine, until all had the time to do so
    the same, and we missed some renewals       if the lookup decides by views, our time is not extended until then
    our row was removed, the list is intact     this incarnation is lost: `services.lost`; if the row had run out, and
                                                the lookup doesn't decide by views, it registers again
    the row of another member was deleted       the list has no number for one quarantine, in which that member stops
    another process registered with our id      this process doesn't start, or is lost as above
    another member registered our address       as above, for the older of the two; if the older one comes back
                                                while the newer lives, it is refused
    the majority has given this member up       as above; its row runs out before others take its place
    this process was lost, and joins again      it registers when the majority reaches it

The lists are numbered on the server, so they are views in one order (`OrderedProvider`). For one `quarantine_s` after
the list was made, for the first time or because members may be missing, it has no number. `lua/membership/_history.lua`
says when that is so.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Sequence
from pathlib import Path
from types import MappingProxyType
from typing import Any, Final

import msgspec

from dbgrains.backends.discovery.kv_rules import UNREAD_TTLS, MemberData, Standing, describe, standing, used_twice
from dbgrains.backends.discovery.refresh_loop import RefreshLoop, log_fields
from dbgrains.backends.redis.client.client import ClientFactory, ScriptClient, load_scripts
from dbgrains.backends.redis.client.opening import RedisAccess
from dbgrains.backends.redis.client.url import Deployment, Password, RedisTls, is_loopback, parse_deployment
from dbgrains.errors import (
    AlreadyStartedError,
    ClusterNotRunningError,
    ConfigError,
    StorageConfigError,
    StorageCorruptError,
    StorageError,
)
from dbgrains.interfaces.plugins import ClusterServices
from dbgrains.logger import get_logger
from dbgrains.model.topology import Member

_SCRIPTS: Final = load_scripts(Path(__file__).parent / "lua" / "membership")

log = get_logger(__name__)


class RedisProvider:
    """The provider for Redis (6.2 or newer) and Valkey: registers this member and reports the list of members.

    `url` names one server, Sentinels or a Redis Cluster, as it does for `RedisIdentityStorage`. Renewal interval, ttl
    and timeout are those of the cluster's `LeaseConfig`. The server may be that of the identity storage: the keys are
    different. `allow_eviction` accepts a server that may delete our keys.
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

    @property
    def deployment(self) -> Deployment:
        """The servers that its URL names."""
        return self._redis.deployment

    def _reset(self) -> None:
        self._keys: list[str] = []
        self._generation = ""
        self._reported: dict[str, Member] | None = None
        self._keep_until = -math.inf
        self._unreadable: set[str] = set()
        self._view = 0
        self._registered_until = math.inf
        self._has_withdrawn = False
        self._waits = False
        """True while it is unknown whether others have gone on without this member."""
        self._refreshing = RefreshLoop()

    async def start(self, services: ClusterServices) -> None:
        """Register and report the list once, then go on in the background.

        Raises subclasses of StorageError when Redis can't be used, and ConfigError when this process was displaced by a
        live member with the same address.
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
                services.on_block(
                    lambda _: self._refreshing.refresh_soon()
                )  # renew at once, so that the row of the blocked member runs out sooner
                await self._wait_until_reached(services, client)
            await self._renew(services, client)
        except BaseException:
            await self.stop(graceful=self._reported is not None)
            raise
        self._refreshing.start(services, lambda: self._renew(services, client))

    async def stop(self, *, graceful: bool) -> None:
        await self._refreshing.stop()
        services, self._services = self._services, None
        client = self._redis.client
        if client is None or services is None:
            return
        try:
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
        """Time for which a member stays registered if it doesn't renew; 0 or less when it is over, or has no row."""
        if self._redis.client is None:
            raise ClusterNotRunningError("the provider is not started")
        left_us = await self._redis.client.run(_SCRIPTS["entry"], self._keys, (member_id,), lease=True)
        return 0.0 if left_us is None else int(left_us) / 1_000_000

    async def _wait_until_reached(self, services: ClusterServices, client: ScriptClient) -> None:
        """Wait until members reach this process: if listed before, it would own grains and not answer."""
        lease = services.config.lease
        ttl_us, gap_us = _microseconds(lease.ttl_s), _microseconds(lease.gap_s)
        waits = False
        while True:
            # Strictly (1): don't wait for members whose rows have run out, also when no member is left that renews.
            match await self._run(client, "list", (ttl_us, gap_us, 1)):
                case [b"OK", bytes(), bytes(), *rows]:
                    members = tuple(self._readable(services, rows).values())
                case other:
                    raise _no_answer(other)
            if await services.is_reached_by(members):
                return
            if not waits:
                waits = True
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
        except StorageCorruptError as error:  # the server doesn't say which key it is
            raise StorageCorruptError(f"{error}. {' and '.join(self._keys)}: expected hashes, or no keys") from error

    async def _renew(self, services: ClusterServices, client: ScriptClient) -> bool:
        """Renew the row and read the list. Returns whether this member is still registered."""
        lease = services.config.lease
        ttl_us, gap_us = _microseconds(lease.ttl_s), _microseconds(lease.gap_s)
        is_unread = services.clock.boottime() >= self._registered_until + UNREAD_TTLS * lease.ttl_s
        if services.uses_views and self.trouble and is_unread:
            await self._run(client, "list", (ttl_us, gap_us, 0))
        began = services.clock.boottime()
        if services.is_client:
            reply = await self._run(client, "list", (ttl_us, gap_us, 0))
        else:
            member = services.member
            data = bytes(describe(member, withdrawn=self._has_withdrawn)).decode()
            strict = int(services.uses_views)
            unwanted = "\n".join(sorted(services.blocked & (self._reported or {}).keys())) if strict else ""
            arguments = (
                member.id, ttl_us, self._generation, member.address, data, self._yields_to, strict, unwanted,
                gap_us, _microseconds(lease.quarantine_s), self._view, int(is_loopback(self.deployment)),
            )  # fmt: skip
            reply = await self._run(client, "beat", arguments)
        match reply:
            case [b"OK", bytes(generation), bytes(number), *rows] if number.isdigit():
                if not services.is_client:
                    match self._standing(services, generation.decode(), int(number), int(rows.pop(0))):
                        case Standing.IS_LOST:
                            services.lost("others may have gone on without it while the list of members was lost")
                            return False
                        case Standing.WAITS:
                            self._waits = True
                        case Standing.GOES_ON:
                            self._waits = False
                            self._registered_until = began + lease.ttl_s - lease.margin_s
                            services.registered_until(self._registered_until)
                self._take_list(services, generation.decode(), int(number), rows)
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
                log.warning("the registration had run out; this member registers again", **log_fields(services))
                self._generation = ""
                return await self._renew(services, client)
            case [b"LOST", bytes(), bytes(holder)]:
                self._lost(services, holder.decode(errors="replace"))
                return False
            case [b"REVOKED", bytes()]:
                services.lost("the majority of the members does not reach it, and has blocked it")
                return False
            case other:
                raise _no_answer(other)

    def _standing(self, services: ClusterServices, generation: str, number: int, largest_before: int) -> Standing:
        is_anew = self._reported is not None and generation != self._generation
        sure_until = self._registered_until - (services.config.lease.left_after_break_s() if is_anew else 0.0)
        if not services.uses_views or (services.clock.boottime() < sure_until and not self._waits):
            return Standing.GOES_ON
        return standing(
            is_anew=is_anew, waited=self._waits, number=number, last=self._view, largest_before=largest_before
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

    def _take_list(self, services: ClusterServices, generation: str, view: int, rows: list[Any]) -> None:
        now = services.clock.now()
        if self._generation and generation != self._generation:  # empty: no member had registered yet
            log.warning("the member list may have lost members; they register again", **log_fields(services))
            self._keep_until = now + services.config.lease.quarantine_s
        self._generation = generation
        members = self._readable(services, rows)
        if view == 0 and now < self._keep_until and self._reported is not None:
            addresses = {member.address for member in members.values()}
            members |= {
                id: member
                for id, member in self._reported.items()
                if id not in members and member.address not in addresses
            }
        members = dict(sorted(members.items()))
        if len(members) < len(rows) // 2 or view < self._view:
            view = 0  # a row that only newer members can read; a server that has not seen our lists, if we are a client
        if members != self._reported or view > self._view:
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


def _member(id: str, data: bytes) -> Member:
    row = msgspec.json.decode(data, type=MemberData)
    host, _, port = row.address.rpartition(":")
    if not host or not port.isdigit():
        raise ValueError(f"address {row.address!r:.80} is not host:port")
    return Member(id, row.address, frozenset(row.kinds), MappingProxyType(row.labels))


def _microseconds(seconds: float) -> int:
    return round(seconds * 1_000_000)


def _no_answer(reply: object) -> StorageConfigError:
    return StorageConfigError(f"redis: the member list answered {reply!r:.120}, which is not an answer")
