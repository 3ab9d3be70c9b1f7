"""Faults for a run that draws them: each hurts a member or a database for a while, heals it, and tells what it did.

They are those of the table, without its figures.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import signal
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from dbgrains.testing.redis_deployments import SentinelServers
from dbgrains.testing.redis_server import RedisServer, embedded_binary
from tests.chaos.faults_of_redis import BEHIND, start_with_other_settings
from tests.chaos.proxy import Proxy, Way
from tests.chaos.soaks import FAULTS as REDIS_FAULTS
from tests.chaos.world import World

CLOCK_LIBRARIES = sorted(Path("/usr/lib").glob("*/faketime/libfaketimeMT.so.1"))


@dataclass(frozen=True)
class Fault:
    """`hurt` returns when it has healed what it did, and says to whom it did what."""

    name: str
    hurt: Callable[[World, random.Random], Awaitable[str]]
    is_of_database: bool = False


# --- members ----------------------------------------------------------------------------------------------


def _seconds(world: World, draw: random.Random) -> float:
    """Sometimes less than a lease, sometimes more."""
    return draw.uniform(0.2, world.lease.ttl_s + 3)


async def _killed(world: World, draw: random.Random) -> str:
    node = draw.choice(world.nodes)
    world.members[node].kill()
    return node


async def _left(world: World, draw: random.Random) -> str:
    node = draw.choice(world.nodes)
    world.members[node].send_signal(signal.SIGTERM)
    with contextlib.suppress(TimeoutError):
        await world.members[node].wait(30)
    return node


async def _stood_still(world: World, draw: random.Random) -> str:
    node, seconds = draw.choice(world.nodes), _seconds(world, draw)
    member = world.members[node]
    member.pause()
    await world.quiet(seconds)
    member.resume()
    return f"{node}, {seconds:.1f} s"


async def _cut_off_from_database(world: World, draw: random.Random) -> str:
    node, seconds = draw.choice(world.nodes), _seconds(world, draw)
    world.redis[node].set(Way.CUT)
    await world.quiet(seconds)
    world.redis[node].set(Way.OPEN)
    return f"{node}, {seconds:.1f} s"


async def _not_reached(world: World, draw: random.Random) -> str:
    node, way, seconds = draw.choice(world.nodes), draw.choice([Way.CUT, Way.REFUSED]), _seconds(world, draw)
    world.doors[node].set(way)
    await world.quiet(seconds)
    world.doors[node].set(Way.OPEN)
    return f"{node}, connections {'silent' if way is Way.CUT else 'refused'} for {seconds:.1f} s"


async def _other_settings(world: World, draw: random.Random) -> str:
    said = await start_with_other_settings(world)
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


def _of_redis(name: str) -> Callable[[World, random.Random], Awaitable[str]]:
    async def hurt(world: World, draw: random.Random) -> str:
        seconds = _seconds(world, draw)
        await REDIS_FAULTS[name](world, seconds)
        return "" if name == "emptied" else f"{seconds:.1f} s"

    return hurt


async def _older_picture(world: World, draw: random.Random) -> str:
    """A member joins after the picture was taken."""
    server, node = world.servers, draw.choice(world.nodes)
    await asyncio.to_thread(server.reply_to, "SAVE")
    world.members[node].kill()
    await world.restart(node)
    await world.quiet(draw.uniform(0.5, 3))
    await asyncio.to_thread(server.kill)
    await asyncio.to_thread(server.start)
    return f"{node} has joined since"


async def _clock_set(world: World, draw: random.Random) -> str:
    seconds = draw.choice([-1, 1]) * draw.uniform(0.5, 3 * world.lease.ttl_s)
    world.servers.set_clock(seconds)
    await world.quiet(2)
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


async def _promoted(world: World, draw: random.Random) -> str:
    servers: SentinelServers = world.servers
    before = servers.primary()
    await asyncio.to_thread(servers.cut_replication)
    await world.quiet(0.3)
    before.kill()
    await asyncio.to_thread(servers.wait_for_promotion, before)
    await asyncio.to_thread(servers.take_back, before)
    return "the writes of 0.3 s are lost"


async def _two_primaries(world: World, draw: random.Random) -> str:
    servers: SentinelServers = world.servers
    seconds = world.lease.quarantine_s - world.lease.ttl_s  # a replaced primary may serve for so long
    for node in BEHIND:
        world.redis[node].set(Way.CUT)
    before = await asyncio.to_thread(servers.split)
    await world.quiet(seconds)
    before.kill()
    for node in BEHIND:
        world.redis[node].set(Way.OPEN)
    await asyncio.to_thread(servers.take_back, before)
    return f"{' and '.join(BEHIND)} stay with the old one for {seconds:.1f} s"


FAILING_OVER = (
    Fault("a replica is promoted without the newest writes", _promoted, is_of_database=True),
    Fault("a replica is promoted while the primary serves on", _two_primaries, is_of_database=True),
)


# --- PostgreSQL alone -------------------------------------------------------------------------------------


async def _postgres_restarted(world: World, draw: random.Random, *, crashes: bool) -> str:
    seconds = _seconds(world, draw)
    await asyncio.to_thread(world.servers.stop, crashes=crashes)
    await world.quiet(seconds)
    await asyncio.to_thread(world.servers.start)
    return f"{seconds:.1f} s"


RESTARTING = (
    Fault("PostgreSQL restarts", partial(_postgres_restarted, crashes=False), is_of_database=True),
    Fault("PostgreSQL crashes and recovers", partial(_postgres_restarted, crashes=True), is_of_database=True),
)
"""A crash can lose the newest writes of the member list, which do not wait for the disk."""


# --- the bank ---------------------------------------------------------------------------------------------

RESETS = 8

Proxies = Callable[[World], Iterable[Proxy]]


def _to_members(world: World) -> Iterable[Proxy]:
    return world.doors.values()


def _to_database(world: World) -> Iterable[Proxy]:
    return world.redis.values()


async def _set_for(world: World, proxies: Proxies, way: Way, seconds: float) -> None:
    for proxy in proxies(world):
        proxy.set(way)
    await world.quiet(seconds)
    for proxy in proxies(world):
        proxy.set(Way.OPEN)


async def _replies_lost(proxies: Proxies, world: World, draw: random.Random) -> str:
    seconds = _seconds(world, draw)
    await _set_for(world, proxies, Way.LOSING_REPLIES, seconds)
    return f"{seconds:.1f} s"


async def _connections_reset(proxies: Proxies, world: World, draw: random.Random) -> str:
    for _ in range(RESETS):
        await _set_for(world, proxies, Way.LOSING_REPLIES, 0.2)  # so that the reset finds requests in flight
        await _set_for(world, proxies, Way.REFUSED, 0)
        await world.quiet(draw.uniform(0.1, 0.8))
    return f"{RESETS} times"


async def _deployed(world: World, draw: random.Random) -> str:
    codes = []
    for node in world.nodes:
        codes.append(await world.members[node].terminate())
        await world.restart(node)
    return f"exit codes {codes}"


async def _postgres_failed_over(world: World, draw: random.Random) -> str:
    await asyncio.to_thread(world.servers.fail_over)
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
BANK_REDIS_FAULTS = (*_OF_CONNECTIONS, FAILING_OVER[0])
BANK_POSTGRES_FAULTS = (*_OF_CONNECTIONS, Fault("PostgreSQL fails over", _postgres_failed_over, is_of_database=True))
