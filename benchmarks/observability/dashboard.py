"""Dashboard: the cost of an open dashboard, for one member and for a hundred.

All members run in one process on an in-memory network, without gossip. CPU time includes both the members and the
dashboard.
"""

import asyncio
import statistics
import time
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import Final

import msgspec

from benchmarks.harness.catalog import Effort
from benchmarks.harness.report import Row, Target
from dbgrains import Cluster, Grain
from dbgrains.backends.memory.membership import InMemoryAgent, InMemoryProvider
from dbgrains.backends.memory.transport import MemoryNetwork
from dbgrains.core.membership.member_list import TopologyChanged
from dbgrains.lookups.partition.lookup import PartitionIdentityLookup
from dbgrains.management.client.inspector import Inspector
from dbgrains.management.client.survey import FRESH_S, Survey
from dbgrains.model.topology import Member

MEMBERS: Final = 100

GRAINS: Final = 10_000

CALLS: Final = 600
"""Calls in each second: more than are measured."""

SECONDS: Final = 20

KEPT_S: Final = 10
"""Rates are those of so many seconds: only then a summary has its full size."""

REFRESH_S: Final = 2.0
"""A page asks this often."""


class Cart(Grain):
    """The grain that is called."""

    async def add(self) -> None:
        """Do nothing."""


class Crowd(Inspector):
    """An inspector of members that don't know each other."""

    crowd: Sequence[Member] = ()

    @property
    def members(self) -> tuple[Member, ...]:
        return tuple(self.crowd)


async def rows(effort: Effort) -> list[Row]:
    """Share of a core for a member, time for a page of all, and its size."""
    seconds = KEPT_S + max(3, int(SECONDS * effort.scale))
    async with _members(1) as (one, crowd):
        for number in range(GRAINS):
            await one[0].grain(Cart, str(number)).add()
        member_s, _ = await _looked(one, Survey(crowd), seconds)
    async with _members(MEMBERS) as (many, crowd):
        page_s, size = await _looked(many, Survey(crowd), seconds)
    return [
        Row.of(f"CPU for one browser tab, {GRAINS:,} grains", 100 * member_s / REFRESH_S, "%", Target(at_most=1.0)),
        Row.of(f"CPU per refresh, {MEMBERS} members", 1000 * page_s, "ms", Target(at_most=1000.0)),
        Row.of(f"response size, {MEMBERS} members", size, "B", Target(at_most=100_000)),
    ]


async def _looked(members: Sequence[Cluster], survey: Survey, seconds: int) -> tuple[float, int]:
    """Median CPU time of one look at all members, and the bytes that the browser gets."""
    took, size = [], 0
    for second in range(seconds):
        for number in range(CALLS):
            member = members[number % len(members)]
            await member.grain(Cart, str((number + second * CALLS) % GRAINS)).add()
        await asyncio.sleep(FRESH_S + 0.02)
        began = time.process_time()
        view = await survey.look()
        size = len(msgspec.json.encode(view))
        took.append(time.process_time() - began)
        assert not any(member.error for member in view.members)
    return statistics.median(took[KEPT_S:]), size


@asynccontextmanager
async def _members(count: int) -> AsyncIterator[tuple[Sequence[Cluster], Crowd]]:
    """Members that have seen each other join, and an inspector of all."""
    network = MemoryNetwork()
    async with AsyncExitStack() as stack:
        members = []
        for number in range(count):
            member = Cluster(
                "shop",
                kinds=[Cart],
                provider=InMemoryProvider(InMemoryAgent()),
                lookup=PartitionIdentityLookup(),
                transport=network.transport(f"member-{number}"),
            )
            members.append(await stack.enter_async_context(member))
        client = Cluster(
            "shop",
            provider=InMemoryProvider(InMemoryAgent()),
            lookup=PartitionIdentityLookup(),
            transport=network.transport("client"),
            client=True,
        )
        await stack.enter_async_context(client)
        crowd = Crowd(client, timeout_s=30.0)
        crowd.crowd = [member.member_list.members[0] for member in members]
        for member in members:
            others = [other for other in crowd.crowd if other.id != member.member_id]
            for other in others:
                seen = TopologyChanged(member.member_list.topology, (other,), (), frozenset())
                member.system.event_stream.publish(seen)
        yield members, crowd
