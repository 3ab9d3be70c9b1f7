"""The in-memory cluster layouts in which tests call grains."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from dbgrains import (
    Cluster,
    ClusterConfig,
    ClusterState,
    LeaseConfig,
    SingleNodeIdentityLookup,
)
from dbgrains.testing.cluster_fixture import ClusterFixture, Parts, cluster_of
from tests.integration.support.actor_grains import MESSAGES, Diary, kinds

LEASE = LeaseConfig(ttl_s=5.0, renew_interval_s=0.7, margin_s=1.2, gap_s=1.1, quarantine_s=5.0, storage_timeout_s=0.6)
"""Long enough not to expire on a busy machine. These tests crash no member."""

LAYOUTS = ["alone", "member", "client"]
"""The caller is the only member; is one of two; or is a client of two."""


class AloneSite:
    """One member without a provider and without a port."""

    def parts(self) -> Parts:
        return Parts(provider=None, lookup=SingleNodeIdentityLookup())

    async def open(self, cluster: str) -> None:
        """Nothing to open."""

    async def close(self) -> None:
        """Nothing was opened."""


@asynccontextmanager
async def caller_in(layout: str, diary: Diary, *, config: Any = None, **options: Any) -> AsyncIterator[Cluster]:
    """Start the layout, and yield the member or client that calls the grains."""
    async with fixture_in(layout, diary, config=config, **options) as fixture:
        yield fixture.client if layout == "client" else fixture.members[0]


@asynccontextmanager
async def fixture_in(layout: str, diary: Diary, *, config: Any = None, **options: Any) -> AsyncIterator[ClusterFixture]:
    """The whole cluster of this layout."""
    settings = dict(lease=LEASE, **(config or {}))
    async with cluster_of(
        1 if layout == "alone" else 2,
        kinds=kinds(diary, **options),
        messages=MESSAGES,
        client=layout == "client",
        site=AloneSite() if layout == "alone" else None,
        config=ClusterConfig(**settings),
    ) as fixture:
        yield fixture


def give_up(member: Cluster) -> str:
    """Let `member` learn that it was blocked, from any source. Returns its former id."""
    former_id = member.member_id
    node: Any = member._node
    node.lost("it was silent")
    assert member.state is ClusterState.REJOINING
    return former_id
