"""`SingleNodeIdentityLookup`: grains of one process."""

import time

import pytest

from dbgrains import (
    Cluster,
    ConfigError,
    Grain,
    SingleNodeIdentityLookup,
)
from dbgrains.errors import ClusterNotRunningError
from dbgrains.model.identity import ClusterIdentity
from dbgrains.testing.cluster_fixture import MemorySite, cluster_of
from dbgrains.util.clock import SystemClock


class Numbered(Grain):
    async def token(self) -> int:
        return self.context.token


@pytest.mark.parametrize("set_back_s", [0.0, 3600.0])
async def test_tokens_grow_across_clusters_despite_clock_jump(monkeypatch, set_back_s):
    lookup, tokens = SingleNodeIdentityLookup(), []

    for behind_s in (0.0, set_back_s):
        monkeypatch.setattr(SystemClock, "wall", staticmethod(lambda behind_s=behind_s: time.time() - behind_s))
        async with Cluster("numbers", lookup=lookup, kinds=[Numbered]) as cluster:
            tokens += [await cluster.grain(Numbered, identity).token() for identity in ("a", "b")]

    assert tokens == sorted(set(tokens))
    assert len(tokens) == 4


async def test_client_is_rejected():
    site = MemorySite(lookup=SingleNodeIdentityLookup)

    with pytest.raises(ConfigError, match="cannot serve a client; use start_member"):
        async with cluster_of(1, kinds=[Numbered], site=site, client=True):
            pass


async def test_unstarted_lookup_grants_nothing():
    with pytest.raises(ClusterNotRunningError, match="start the cluster it was given to"):
        await SingleNodeIdentityLookup().admit(ClusterIdentity("numbered", "a"))
