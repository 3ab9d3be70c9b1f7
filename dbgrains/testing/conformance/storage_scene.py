"""Shared fixtures of the identity storage suite: the database under test, fake members and a cluster per test."""

import asyncio
import itertools
import uuid
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Protocol

import pytest

from dbgrains.errors import StorageError
from dbgrains.interfaces.state_store import UNNAMED, Write
from dbgrains.lookups.db.storage import (
    Claimed,
    ClaimReply,
    IdentityStorage,
    LeaseCode,
    LeaseReply,
    LeaseTerms,
    ReassertCode,
    SaveCode,
    ValueStorage,
)

LONG_S = 3600.0


class StorageFactory(Protocol):
    """The database under test: connects to it, advances its clock and injects faults."""

    can_restart: bool
    can_step_clock: bool

    async def open(self, cluster: str, terms: LeaseTerms, *, shards: int | None = None) -> IdentityStorage:
        """Return a started storage. The factory stops it after the test."""

    def create(self, *, shards: int | None = None) -> IdentityStorage:
        """Return an unstarted storage."""

    async def advance(self, seconds: float) -> None:
        """Return once `seconds` have passed on the database's clock."""

    async def flush(self) -> None:
        """Delete all data."""

    async def restart(self) -> None:
        """Restart the database without losing its data."""

    async def step_clock(self, seconds: float) -> None:
        """Step the database's clock by `seconds`, which may be negative."""


@dataclass(slots=True)
class Node:
    """A fake member that calls a storage directly."""

    storage: IdentityStorage
    name: str
    nonce: str = "n"
    generation: int = 0
    requests: "itertools.count[int]" = field(default_factory=lambda: itertools.count(1))

    @property
    def address(self) -> str:
        return f"{self.name}.example:80"

    async def join(self, *, shard: int = 0, token_seen: int = 0) -> LeaseReply:
        reply = await self.storage.join(shard, self.name, self.nonce, self.address, token_seen)
        self.generation = reply.generation
        return reply

    async def renew(self, *, token_seen: int = 0, more: bool = False) -> LeaseReply:
        reply = await self.storage.renew(
            0, self.name, self.nonce, token_seen=token_seen, generation=self.generation, more=more
        )
        if reply.code in (LeaseCode.OK, LeaseCode.REGEN, LeaseCode.REVIVED):
            self.generation = reply.generation
        return reply

    async def claim(self, *keys: str, shard: int = 0) -> list[ClaimReply]:
        return await self.claim_as(*((key, next(self.requests)) for key in keys), shard=shard)

    async def claim_as(self, *claims: tuple[str, int], shard: int = 0) -> list[ClaimReply]:
        """Claim (key, request number) pairs."""
        return await self.storage.claim(shard, self.name, self.nonce, claims, generation=self.generation)

    async def claim_one(self, key: str = "k/a") -> ClaimReply:
        [reply] = await self.claim(key)
        return reply

    async def own(self, key: str = "k/a") -> int:
        """Claim `key`, which must succeed, and return the token."""
        reply = await self.claim_one(key)
        assert isinstance(reply, Claimed), reply
        return reply.token

    async def reassert(self, *tokens: tuple[str, int], restore: bool = False) -> list[ReassertCode] | None:
        return await self.storage.reassert(
            0,
            self.name,
            self.nonce,
            next(self.requests),
            list(tokens),
            generation=self.generation,
            restore=restore,
        )

    async def save(self, key: str, token: int, version: int, payload: bytes | None) -> tuple[SaveCode, int]:
        """Write the unnamed value of a grain."""
        assert isinstance(self.storage, ValueStorage)
        reply = await self.storage.write(0, key, self.name, token, version, Write({UNNAMED: payload}))
        return reply.code, reply.version


@dataclass(slots=True)
class Scene:
    """The cluster of one test. By default, its nodes use no quarantine and never detect an outage."""

    factory: StorageFactory
    cluster: str = field(default_factory=lambda: f"c{uuid.uuid4().hex[:12]}")

    async def node(
        self,
        name: str = "a",
        *,
        ttl_s: float = LONG_S,
        gap_s: float = LONG_S,
        quarantine_s: float = 0.0,
        nonce: str = "n",
        joined: bool = True,
    ) -> Node:
        node = Node(await self.factory.open(self.cluster, LeaseTerms(ttl_s, gap_s, quarantine_s)), name, nonce)
        if joined:
            assert (await node.join()).code is LeaseCode.OK
        return node

    async def lapse(self, node: Node) -> None:
        """Expire the lease of `node`, by renewing it with a tiny TTL and waiting.

        A lease that was short from the start could expire during the test's setup.
        """
        brief = await self.node(node.name, ttl_s=0.02, nonce=node.nonce, joined=False)
        brief.generation = node.generation
        assert (await brief.renew()).code is LeaseCode.OK
        await self.factory.advance(0.05)


@pytest.mark.asyncio  # works with any `asyncio_mode`
class Rules:
    """Base class of the storage suites. Provides the `scene` fixture."""

    @pytest.fixture
    def scene(self, storage_factory: StorageFactory) -> Scene:
        return Scene(storage_factory)


async def patiently[T](operation: Callable[[], Awaitable[T]], timeout_s: float = 10.0) -> T:
    """Retry `operation` while the database is unavailable, as it is briefly after a restart."""
    async with asyncio.timeout(timeout_s):
        while True:
            try:
                return await operation()
            except StorageError as error:
                if not error.retryable:
                    raise
                await asyncio.sleep(0.01)


async def owned_by(node: Node) -> list[tuple[str, int]]:
    """Return the records that `node` owns, from all pages, sorted and deduplicated."""
    found: dict[str, int] = {}
    cursor = 0
    while True:
        cursor, page = await node.storage.records_of(0, node.name, cursor)
        found |= dict(page)
        if cursor == 0:
            return sorted(found.items())
