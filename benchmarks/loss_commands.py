"""CPU time per Redis command while a crashed member's records are taken over and swept.

The storage's commands run sequentially on each installed server. Unlike the wall-clock times in SLOWLOG, the CPU time
of the server's thread does not depend on other processes.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from dataclasses import dataclass
from pathlib import Path
from typing import Final, TypeVar

from dbgrains import RedisIdentityStorage
from dbgrains.lookups.db.lease import Claimed
from dbgrains.lookups.db.storage import LeaseTerms
from dbgrains.testing.redis_server import DebianRedis, EmbeddedRedis, RedisServer

T = TypeVar("T")

TERMS: Final = LeaseTerms(ttl_s=3.0, gap_s=2.5, quarantine_s=0.01)
RENEW_EVERY_S: Final = 0.5
SWEPT: Final = 200


@dataclass(frozen=True)
class Costs:
    """Milliseconds of a server's CPU time, by what was asked of it."""

    by_command: dict[str, list[float]]

    @property
    def longest_ms(self) -> float:
        """Of any command."""
        return max(max(costs) for costs in self.by_command.values())


async def costs_of_a_loss(records: int) -> list[Costs]:
    """For each server that this machine has: median to longest of a claim's, a take-over's and a sweep's batches."""
    servers: list[RedisServer] = [EmbeddedRedis()]
    if DebianRedis.binary() is not None:
        servers.append(DebianRedis())
    found = []
    for server in servers:
        async with server:
            found.append(await _Loss(server).costs(records))
    return found


class ServerClock:
    """The CPU time of the thread in which a server runs its commands."""

    def __init__(self, server: RedisServer) -> None:
        self._spent = Path(f"/proc/{server.pid}/task/{server.pid}/schedstat")

    async def cost(self, asked: Awaitable[T]) -> tuple[float, T]:
        """The milliseconds that the server has spent until the answer, and the answer."""
        before = self._spent_ns()
        answer = await asked
        return (self._spent_ns() - before) / 1e6, answer

    def _spent_ns(self) -> int:
        return int(self._spent.read_text().split()[0])


class _Loss:
    """One server, a member that is lost, and its heir."""

    def __init__(self, server: RedisServer) -> None:
        self._storage = RedisIdentityStorage(server.url)
        self._cost = ServerClock(server).cost
        self._requests = 0
        self._renewed_at = 0.0
        self._generation = 0

    async def costs(self, records: int) -> Costs:
        """The lost member claims its records; its lease ends; the heir takes half of them, and sweeps."""
        storage = self._storage
        keys = [f"quick/grain-{number}" for number in range(records)]
        await storage.start("loss", TERMS, operation_timeout_s=10.0)
        try:
            await self._join("lost")
            claims = await self._claim("lost", keys)
            await self._join("heir")
            await asyncio.sleep(TERMS.ttl_s + 0.1)
            await self._renew("heir")
            await asyncio.sleep(0.1)
            taken = await self._claim("heir", keys[: records // 2])
            swept = [await self._cost(storage.sweep(0, "lost", 0.0)) for _ in range(min(SWEPT, records // 100))]
        finally:
            await storage.stop()
        return Costs(
            {
                f"claim of {storage.batch_max}": claims,
                f"take-over of {storage.batch_max}": taken,
                "sweep": [cost for cost, _ in swept],
            },
        )

    async def _claim(self, member: str, keys: list[str]) -> list[float]:
        costs = []
        for begin in range(0, len(keys), self._storage.batch_max):
            if time.monotonic() - self._renewed_at > RENEW_EVERY_S:
                await self._renew(member)
            batch = []
            for key in keys[begin : begin + self._storage.batch_max]:
                self._requests += 1
                batch.append((key, self._requests))
            cost_ms, replies = await self._cost(
                self._storage.claim(0, member, "nonce", batch, generation=self._generation)
            )
            if not all(isinstance(reply, Claimed) for reply in replies):
                raise RuntimeError(f"{member} was not granted a record: {replies[0]}")
            costs.append(cost_ms)
        return costs

    async def _join(self, member: str) -> None:
        await self._storage.join(0, member, "nonce", f"{member}:1", 0)
        await asyncio.sleep(2 * TERMS.quarantine_s)
        await self._renew(member)

    async def _renew(self, member: str) -> None:
        renewed = await self._storage.renew(0, member, "nonce", token_seen=0, generation=0, more=False)
        self._generation = renewed.generation
        self._renewed_at = time.monotonic()
