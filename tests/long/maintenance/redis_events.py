"""The manual's procedures for Redis. Each function starts its own servers, and returns what callers have observed."""

import asyncio
from asyncio import to_thread
from contextlib import closing

from dbgrains import LeaseConfig
from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis
from tests.long.maintenance.certificates import certificates
from tests.long.maintenance.service import running
from tests.support.redis_deployments import ClusterServers, SentinelServers
from tests.support.waiting import until

TIMEOUT_S = 20
"""The manual's timeout for calls that must outlast a restart or failover."""

SYNCS_IMMEDIATELY = {"repl-diskless-sync-delay": 0}


async def restart(*, down_s, lease=None):
    async def procedure():
        await to_thread(redis.stop)
        await asyncio.sleep(down_s)
        await to_thread(redis.start)

    async with (
        EmbeddedRedis(persistent=True, skip_quarantine=True) as redis,
        running(redis=redis.url, timeout_s=TIMEOUT_S, lease=lease) as service,
    ):
        return await service.observe(procedure())


def _sentinels(binary=None):
    return SentinelServers(down_after_s=2, options=SYNCS_IMMEDIATELY, binary=binary)


def _replication(server):
    return dict(line.split(":", 1) for line in server.reply_to("INFO", "replication").splitlines() if ":" in line)


async def _pause_and_stop_primary(servers):
    primary, replica = servers.servers
    primary.reply_to("CLIENT", "PAUSE", "10000", "WRITE")
    offset = int(_replication(primary)["master_repl_offset"])
    await until(lambda: int(_replication(replica)["slave_repl_offset"]) >= offset)
    await to_thread(primary.stop)
    await to_thread(servers.wait_for_promotion, primary)


async def sentinel_failover(*, timeout_s=TIMEOUT_S, lease=None):
    async with _sentinels() as servers, running(redis=servers.url, timeout_s=timeout_s, lease=lease) as service:
        return await service.observe(_pause_and_stop_primary(servers))


async def failover_with_long_lease():
    return await sentinel_failover(timeout_s=70, lease=LeaseConfig.failover())


async def coordinated_failover():
    async def procedure():
        servers.sentinels[0].reply_to("SENTINEL", "FAILOVER", servers.name, "COORDINATED")
        await to_thread(servers.wait_for_promotion, servers.servers[0])

    async with _sentinels() as servers, running(redis=servers.url, timeout_s=TIMEOUT_S) as service:
        return await service.observe(procedure())


async def cluster_failover():
    async def procedure():
        primary = servers.server_of(0)
        port = int(_replication(primary)["slave0"].split("port=")[1].partition(",")[0])
        next(one for one in servers.servers if one.port == port).reply_to("CLUSTER", "FAILOVER")
        await to_thread(servers.wait_for_promotion, 0, primary)

    async with ClusterServers(replicas=1) as servers, running(redis=servers.url, timeout_s=TIMEOUT_S) as service:
        return await service.observe(procedure())


async def major_upgrade():
    """From the system's Redis to the embedded Valkey, which is newer."""

    async def procedure():
        await to_thread(servers.servers[1].close)
        servers.servers[1] = upgraded
        await to_thread(servers.take_back, upgraded)
        await until(lambda: _replication(upgraded)["master_link_status"] == "up", timeout=30)
        await _pause_and_stop_primary(servers)

    async with _sentinels(DebianRedis.binary()) as servers:
        with closing(EmbeddedRedis(port=servers.servers[1].port)) as upgraded:
            async with running(redis=servers.url, timeout_s=TIMEOUT_S) as service:
                return await service.observe(procedure())


async def new_password():
    def url(password):
        return f"redis://shop:{password}@127.0.0.1:{redis.port}"

    async def procedure():
        redis.reply_to("ACL", "SETUSER", "shop", ">new")
        await service.restart_with(redis=url("new"))
        redis.reply_to("ACL", "SETUSER", "shop", "<old")
        redis.reply_to("CLIENT", "KILL", "USER", "shop")  # only a new connection logs in

    async with (
        EmbeddedRedis(skip_quarantine=True, options={"user": "shop on >old ~* &* +@all"}) as redis,
        running(redis=url("old")) as service,
    ):
        return await service.observe(procedure())


async def new_certificate():
    async def procedure():
        files.replace_ca()
        redis.reply_to("CONFIG", "SET", "tls-cert-file", str(files.server))
        redis.reply_to("CLIENT", "KILL", "TYPE", "normal")  # only a new connection sees the certificate

    with certificates() as files:
        async with (
            DebianRedis(tls=(str(files.server), str(files.server), str(files.trusted)), skip_quarantine=True) as redis,
            running(redis=f"{redis.url}?ssl_ca_certs={files.trusted}") as service,
        ):
            return await service.observe(procedure())
