"""Faults for randomized runs. Each disrupts a member or a database for a while, heals it, and reports what it did.

They are the faults of the chaos table, without its measurements.
"""

import asyncio
import contextlib
import random
import signal
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dbgrains.testing.redis_server import RedisServer, embedded_binary
from tests.long.chaos.deployment import Deployment
from tests.long.chaos.faults_of_redis import BEHIND, start_with_other_settings
from tests.long.chaos.proxy import Proxy, Way
from tests.long.chaos.soaks import FAULTS as REDIS_FAULTS
from tests.support.redis_deployments import SentinelServers

CLOCK_LIBRARIES = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))


@dataclass(frozen=True)
class Fault:
    """`hurt` returns when it has healed what it did, and says to whom it did what."""

    name: str
    hurt: Callable[[Deployment, random.Random], Awaitable[str]]
    is_of_database: bool = False


# --- members ----------------------------------------------------------------------------------------------


def _seconds(deployment: Deployment, draw: random.Random) -> float:
    """Sometimes less than a lease, sometimes more."""
    return draw.uniform(0.2, deployment.lease.ttl_s + 3)


async def _killed(deployment: Deployment, draw: random.Random) -> str:
    node = draw.choice(deployment.nodes)
    deployment.members[node].kill()
    return node


async def _left(deployment: Deployment, draw: random.Random) -> str:
    node = draw.choice(deployment.nodes)
    deployment.members[node].send_signal(signal.SIGTERM)
    with contextlib.suppress(TimeoutError):
        await deployment.members[node].wait(30)
    return node


async def _stood_still(deployment: Deployment, draw: random.Random) -> str:
    node, seconds = draw.choice(deployment.nodes), _seconds(deployment, draw)
    member = deployment.members[node]
    member.pause()
    await deployment.quiet(seconds)
    member.resume()
    return f"{node}, {seconds:.1f} s"


async def _cut_off_from_database(deployment: Deployment, draw: random.Random) -> str:
    node, seconds = draw.choice(deployment.nodes), _seconds(deployment, draw)
    deployment.redis[node].set(Way.CUT)
    await deployment.quiet(seconds)
    deployment.redis[node].set(Way.OPEN)
    return f"{node}, {seconds:.1f} s"


async def _not_reached(deployment: Deployment, draw: random.Random) -> str:
    node, way, seconds = draw.choice(deployment.nodes), draw.choice([Way.CUT, Way.REFUSED]), _seconds(deployment, draw)
    deployment.doors[node].set(way)
    await deployment.quiet(seconds)
    deployment.doors[node].set(Way.OPEN)
    return f"{node}, connections {'silent' if way is Way.CUT else 'refused'} for {seconds:.1f} s"


async def _other_settings(deployment: Deployment, draw: random.Random) -> str:
    said = await start_with_other_settings(deployment)
    return "refused" if said else "it joined"


_OF_ANY_MEMBER = (
    Fault("a member is killed", _killed),
    Fault("a member leaves", _left),
    Fault("a member stands still", _stood_still),
    Fault("a member is cut off from the database", _cut_off_from_database),
    Fault("nobody reaches a member", _not_reached),
)
MEMBER_FAULTS = (*_OF_ANY_MEMBER, Fault("a member with other settings wants to join", _other_settings))


# --- one Redis server -------------------------------------------------------------------------------------


class RedisWithAClock(RedisServer):
    """A server whose clock can be set, where libfaketime is installed; the machine's clock stays as it is."""

    def __init__(self, folder: Path, *, persistent: bool) -> None:
        self._clock = folder / "clock"
        self._clock.write_text("+0")
        program = folder / "redis-server"
        settings = {
            "LD_PRELOAD": CLOCK_LIBRARIES[0] if CLOCK_LIBRARIES else "",
            "FAKETIME_TIMESTAMP_FILE": self._clock,
            "FAKETIME_NO_CACHE": 1,
            "FAKETIME_DONT_FAKE_MONOTONIC": 1,
        }
        exports = " ".join(f"{name}='{value}'" for name, value in settings.items())
        program.write_text(f'#!/bin/sh\nexport {exports}\nexec "{embedded_binary()}" "$@"\n')
        program.chmod(0o755)
        super().__init__(program, persistent=persistent)

    def set_clock(self, seconds: float) -> None:
        """From the machine's time."""
        self._clock.write_text(f"{seconds:+.3f}")


def _of_redis(name: str) -> Callable[[Deployment, random.Random], Awaitable[str]]:
    async def hurt(deployment: Deployment, draw: random.Random) -> str:
        seconds = _seconds(deployment, draw)
        await REDIS_FAULTS[name](deployment, seconds)
        return "" if name == "emptied" else f"{seconds:.1f} s"

    return hurt


async def _older_picture(deployment: Deployment, draw: random.Random) -> str:
    """A member joins after the snapshot was taken."""
    server, node = deployment.servers, draw.choice(deployment.nodes)
    await asyncio.to_thread(server.reply_to, "SAVE")
    deployment.members[node].kill()
    await deployment.restart(node)
    await deployment.quiet(draw.uniform(0.5, 3))
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    return f"{node} has joined since"


async def _clock_set(deployment: Deployment, draw: random.Random) -> str:
    seconds = draw.choice([-1, 1]) * draw.uniform(0.5, 3 * deployment.lease.ttl_s)
    deployment.servers.set_clock(seconds)
    await deployment.quiet(2)
    return f"by {seconds:+.1f} s"


KEEPING = (
    Fault("Redis is killed, and comes back with its file", _of_redis("restarted"), is_of_database=True),
    Fault("Redis stands still", _of_redis("frozen"), is_of_database=True),
    *([Fault("the clock of Redis is set", _clock_set, is_of_database=True)] if CLOCK_LIBRARIES else []),
)
"""What leaves Redis with all that it has acknowledged."""

FORGETTING = (
    *KEEPING[1:],
    Fault("Redis is emptied", _of_redis("emptied"), is_of_database=True),
    Fault("Redis comes back empty", _of_redis("replaced"), is_of_database=True),
    Fault("Redis comes back with an older picture", _older_picture, is_of_database=True),
)


# --- Redis with Sentinels ---------------------------------------------------------------------------------


async def _promoted(deployment: Deployment, draw: random.Random) -> str:
    servers: SentinelServers = deployment.servers
    before = servers.primary()
    await asyncio.to_thread(servers.cut_replication)
    await deployment.quiet(0.3)
    before.kill()
    await asyncio.to_thread(servers.wait_for_promotion, before)
    await asyncio.to_thread(servers.take_back, before)
    return "the writes of 0.3 s are lost"


async def _two_primaries(deployment: Deployment, draw: random.Random) -> str:
    servers: SentinelServers = deployment.servers
    seconds = deployment.lease.quarantine_s - deployment.lease.ttl_s  # a replaced primary may serve for so long
    for node in BEHIND:
        deployment.redis[node].set(Way.CUT)
    before = await asyncio.to_thread(servers.split)
    await deployment.quiet(seconds)
    before.kill()
    for node in BEHIND:
        deployment.redis[node].set(Way.OPEN)
    await asyncio.to_thread(servers.take_back, before)
    return f"{' and '.join(BEHIND)} stay with the old one for {seconds:.1f} s"


FAILING_OVER = (
    Fault("a replica is promoted without the newest writes", _promoted, is_of_database=True),
    Fault("a replica is promoted while the primary serves on", _two_primaries, is_of_database=True),
)


# --- PostgreSQL alone -------------------------------------------------------------------------------------


async def _postgres_restarted(deployment: Deployment, draw: random.Random, *, crashes: bool) -> str:
    seconds = _seconds(deployment, draw)
    await asyncio.to_thread(deployment.servers.stop, crashes=crashes)
    await deployment.quiet(seconds)
    await asyncio.to_thread(deployment.servers.start)
    return f"{seconds:.1f} s"


RESTARTING = (
    Fault("PostgreSQL restarts", partial(_postgres_restarted, crashes=False), is_of_database=True),
    Fault("PostgreSQL crashes and recovers", partial(_postgres_restarted, crashes=True), is_of_database=True),
)
"""A crash can lose the newest writes of the member list, which do not wait for the disk."""


# --- the bank ---------------------------------------------------------------------------------------------

RESETS = 8

Proxies = Callable[[Deployment], Iterable[Proxy]]


def _to_members(deployment: Deployment) -> Iterable[Proxy]:
    return deployment.doors.values()


def _to_database(deployment: Deployment) -> Iterable[Proxy]:
    return deployment.redis.values()


async def _set_for(deployment: Deployment, proxies: Proxies, way: Way, seconds: float) -> None:
    for proxy in proxies(deployment):
        proxy.set(way)
    await deployment.quiet(seconds)
    for proxy in proxies(deployment):
        proxy.set(Way.OPEN)


async def _replies_lost(proxies: Proxies, deployment: Deployment, draw: random.Random) -> str:
    seconds = _seconds(deployment, draw)
    await _set_for(deployment, proxies, Way.LOSING_REPLIES, seconds)
    return f"{seconds:.1f} s"


async def _connections_reset(proxies: Proxies, deployment: Deployment, draw: random.Random) -> str:
    for _ in range(RESETS):
        await _set_for(deployment, proxies, Way.LOSING_REPLIES, 0.2)  # so that the reset finds requests in flight
        await _set_for(deployment, proxies, Way.REFUSED, 0)
        await deployment.quiet(draw.uniform(0.1, 0.8))
    return f"{RESETS} times"


async def _deployed(deployment: Deployment, draw: random.Random) -> str:
    codes = []
    for node in deployment.nodes:
        codes.append(await deployment.members[node].terminate())
        await deployment.restart(node)
    return f"exit codes {codes}"


async def _postgres_failed_over(deployment: Deployment, draw: random.Random) -> str:
    await asyncio.to_thread(deployment.servers.fail_over)
    return ""


BANK_MEMBER_FAULTS = (
    *_OF_ANY_MEMBER,
    Fault("a rolling deploy replaces all members", _deployed),
    Fault("connections to members are reset", partial(_connections_reset, _to_members)),
    Fault("replies of members are lost", partial(_replies_lost, _to_members)),
)
_OF_CONNECTIONS = (
    Fault("database connections are reset", partial(_connections_reset, _to_database), is_of_database=True),
    Fault("replies of the database are lost", partial(_replies_lost, _to_database), is_of_database=True),
)
BANK_FAILOVERS = {
    "Redis": FAILING_OVER[0],
    "PostgreSQL": Fault("PostgreSQL fails over", _postgres_failed_over, is_of_database=True),
}
BANK_REDIS_FAULTS = (*_OF_CONNECTIONS, BANK_FAILOVERS["Redis"])
BANK_POSTGRES_FAULTS = (*_OF_CONNECTIONS, BANK_FAILOVERS["PostgreSQL"])
