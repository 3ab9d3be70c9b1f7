"""Checks each Redis server before it is trusted with leases. Start with `check_server`.

A check passes, logs a warning, or raises an error that says what to change. A server that hides INFO, as some proxies
do, is accepted with a warning unless `continuity="strict"`.

With a single address, a starting member may find a replica. If the replica is connected to its primary, the address is
wrong, and the process exits with code 78. If it lost its primary less than five minutes ago, it may soon be promoted.
The process then exits with code 69, so that its supervisor restarts it.
"""

import re
from collections.abc import Mapping
from typing import Any, Final, Literal

from dbgrains.backends.redis.client.acl import OLDEST, Version
from dbgrains.backends.redis.client.client import RedisClient, ScriptClient
from dbgrains.backends.redis.client.command_queue import Command
from dbgrains.backends.redis.client.info import read_info, server_info
from dbgrains.backends.redis.client.persistence import is_volatile
from dbgrains.backends.redis.client.script import Script
from dbgrains.config.durability import Durability
from dbgrains.errors import StorageConfigError, StorageUnavailableError
from dbgrains.errors.full_database import KEYS_HINT
from dbgrains.logs.logger import get_logger
from dbgrains.version import major_and_minor

Continuity = Literal["warn", "strict"]
"""Policy for a server whose restarts cannot be detected: accept it with a warning, or reject it."""

VERSION_MIN: Final = OLDEST

FAIL_OVER_MAX_S: Final = 300
"""A replica that lost its primary less than this long ago is assumed to be in a failover.

Behind a single address, nothing else distinguishes a failover from a wrong address. A replica that still reaches its
primary will not be promoted, so retrying does not help. By default, Sentinels abort and restart a failover after three
minutes.
"""

_SECONDS_IN_2020: Final = 1_577_836_800

_SECONDS_IN_2200: Final = 7_258_118_400

LAG_MAX_S: Final = 5
"""Replicas report every second. Redis lists a frozen one as online for a minute, but it confirms nothing."""

log = get_logger(__name__)


async def check_server(client: RedisClient, *, allow_eviction: bool, reads_only: bool = False) -> None:
    """Raise if the server is unusable, and log a warning for risky settings."""
    where = str(client.target)
    if client.target.tls is not None and not client.target.tls.verify:
        log.warning("redis certificate is not verified, so the server is not authenticated", server=where)
    info = await server_info(client)
    client.has_logged_in = True
    if info is None:
        advice = (
            "allow INFO for this user. A Redis with neither an append-only file nor a replica loses data in a crash"
        )
        log.warning(
            "redis does not show its INFO: version, role, eviction and persistence are not checked",
            server=where,
            help=advice,
        )
        return
    client.version = _check_version(info, where)
    _check_role(info, client)
    _check_eviction(info, where, allow_eviction=allow_eviction)
    client.was_volatile = is_volatile(client, info)
    if not reads_only and memory_ratio_of(info) >= 1:  # the member starts, because only members delete expired data
        advice = f"raise maxmemory, or delete data; {KEYS_HINT}"
        log.error("redis is full, so saves will fail", server=where, help=advice)


async def check_replication(client: RedisClient) -> None:
    """The further checks for `durability="replicated"`."""
    await _check_wait(client)
    await _log_replicas(client)


async def _check_wait(client: RedisClient) -> None:
    """Check that the server supports `WAIT`."""
    _, replicas = await client.exchange(Command(("PING",)), confirmed=True)
    if isinstance(replicas, Exception):
        error = client.translated(replicas)
        if isinstance(error, StorageUnavailableError):
            raise error
        raise StorageConfigError(
            f"durability='replicated' needs the WAIT command, and {client.target} rejects it. Permit WAIT, connect "
            f"without a proxy, or use durability='primary'. Cause: {error}"
        )


async def _log_replicas(client: RedisClient) -> None:
    """Log if a primary has fewer or more replicas than must confirm a write."""
    info = await read_info(client, "replication")
    try:
        if warning := check_replicas(info, client, "replicated"):
            log.warning("redis has more replicas than must confirm", server=str(client.target), detail=warning)
    except StorageUnavailableError as error:  # as after a failover: the member can still serve reads, so it starts
        log.error("redis has too few replicas, so every write will fail", server=str(client.target), detail=str(error))


def check_replicas(info: Mapping[str, Any], server: RedisClient, durability: Durability) -> str | None:
    """Raise StorageUnavailableError if writes would fail, and return a warning if they are less safe than requested.

    With too few replicas, every write fails. With more than must confirm, a replica that lacks an acknowledged write
    can be promoted. That takes no crash: after `SENTINEL FAILOVER` has promoted one replica, another still confirms the
    writes of the old primary.

    `info` is the server's reply to INFO.
    """
    target, required = server.target, server.target.confirming_replicas
    if info.get("role", "master") != "master":
        raise StorageUnavailableError(f"redis: {target} is a replica, so writes fail. Connect to the primary")
    if str(info.get("min_slaves_good_slaves")) == "0":  # only reported if min-replicas-to-write is set
        raise StorageUnavailableError(
            f"redis: {target} has fewer replicas than min-replicas-to-write, so writes fail. Restore a replica"
        )
    if durability == "primary":
        return f"confirming_replicas={required} has no effect without durability='replicated'" if required > 1 else None
    if "connected_slaves" not in info:  # hidden by a proxy
        return None
    connected = int(info["connected_slaves"])
    not_confirming = sum(
        replica.get("state") != "online" or int(replica.get("lag", 0)) > LAG_MAX_S
        for name, replica in info.items()
        if re.fullmatch(r"slave\d+", name) and isinstance(replica, Mapping)
    )
    online = connected - not_confirming
    if online < required:
        raise StorageUnavailableError(
            f"redis: {target} has {online} {'replica' if online == 1 else 'replicas'} online, and {required} must "
            "confirm, so writes fail. Restore a replica"
        )
    total = max(connected, server.known_replicas)  # a disconnected replica can be promoted too
    if total > required:
        removed = ". If you have removed a replica, run SENTINEL RESET" if server.known_replicas > online else ""
        return (
            f"redis: {target} has {total} replicas, and only {required} must confirm, so a failover can lose "
            f"acknowledged writes. To prevent that, set ?confirming_replicas={total} in the URL; writes then fail "
            f"while any replica is down{removed}"
        )
    return None


async def check_scripts(client: ScriptClient, probe: Script, key: str, *, where: str, continuity: Continuity) -> None:
    """Check what scripts see at `where`: a sane clock, and the id that changes when the server restarts."""
    seconds, replid = await client.run(probe, [key], lease=True)
    if not _SECONDS_IN_2020 < int(seconds) < _SECONDS_IN_2200:
        raise StorageConfigError(f"redis: the clock of {where} is wrong: {seconds} s since 1970; set it, then start")
    if replid:
        return
    text = (
        f"redis: scripts at {where} cannot read master_replid, so data loss is detected from fencing tokens only. "
        "That can miss a failover that is shorter than gap_s. Permit INFO in scripts if the server allows it"
    )
    if continuity == "strict":
        raise StorageConfigError(text)
    log.warning("short redis failovers may not be detected", server=where, detail=text)


def _check_version(info: Mapping[str, Any], where: str) -> Version:
    """The version of the server; raises when it is too old."""
    text = str(info["redis_version"])
    found = major_and_minor(text)
    name = "Valkey" if info.get("server_name") == "valkey" else "Redis"
    if found < VERSION_MIN:
        raise StorageConfigError(f"redis: {where} is {name} {text}; expected Redis >= 6.2 or Valkey")
    for other in ("dragonfly_version", "keydb_version"):
        if other in info:
            log.warning("this server is not tested with dbgrains", server=where, version=f"{other} {info[other]}")
    return found


def _check_role(info: Mapping[str, Any], client: RedisClient) -> None:
    where = str(client.target)
    mode = info.get("redis_mode", info.get("server_mode", "standalone"))
    if (mode == "cluster" or info.get("cluster_enabled") == 1) and not client.in_cluster:
        raise StorageConfigError(
            f"redis: {where} is in cluster mode; expected a single server. For a Redis Cluster use "
            f"redis+cluster://{client.target.host}:{client.target.port}"
        )
    if mode == "sentinel":
        raise StorageConfigError(
            f"redis: {where} is a Sentinel; expected the primary that it watches. To have it ask the Sentinel use "
            f"redis+sentinel://{client.target.host}:{client.target.port}/NAME"
        )
    if info.get("role", "master") != "master":
        primary = f"{info.get('master_host', '?')}:{info.get('master_port', '?')}"
        if client.primary_may_move:
            raise StorageUnavailableError(f"redis: {where} is a replica of {primary} at this moment")
        down_s = _primary_down_s(info)
        if down_s is not None and down_s < FAIL_OVER_MAX_S:
            raise StorageUnavailableError(
                f"redis: {where} is a replica of {primary} and has not reached it for {down_s} s; a fail-over may be "
                "in progress"
            )
        raise StorageConfigError(f"redis: {where} is a read-only replica of {primary}; connect to the primary")


def _primary_down_s(info: Mapping[str, Any]) -> int | None:
    """Return how long a replica has been disconnected from its primary, or None if it is connected."""
    if info.get("master_link_status", "up") == "up":
        return None
    uptime_s = int(info.get("uptime_in_seconds", 0))
    down_s = int(info.get("master_link_down_since_seconds", -1))
    # If it has never been connected, Redis reports -1, and Redis 6.2 the seconds since 1970.
    return down_s if 0 <= down_s <= uptime_s else 0


def _check_eviction(info: Mapping[str, Any], where: str, *, allow_eviction: bool) -> None:
    if "maxmemory_policy" not in info:
        log.warning("redis does not report its eviction policy: make sure that it is noeviction", server=where)
        return
    policy = str(info["maxmemory_policy"])
    if not policy.startswith("allkeys-"):
        return  # `volatile-*` evicts only keys with a TTL, and no data has one
    if not allow_eviction:
        raise StorageConfigError(
            f"redis: {where} has maxmemory-policy {policy} and may delete leases and records at any time; expected "
            "noeviction. Run CONFIG SET maxmemory-policy noeviction, or pass allow_eviction=True and accept lost grains"
        )
    log.warning(
        "redis evicts keys when its memory is full: expected maxmemory-policy noeviction", server=where, policy=policy
    )


def memory_ratio_of(info: Mapping[str, Any]) -> float:
    """The used fraction of `maxmemory`; 0 without a limit."""
    limit = int(info.get("maxmemory", 0))
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    return used / limit if limit else 0.0
