"""The warning for a cluster that has Redis, but stores its state in memory."""

import logging

import pytest

from dbgrains import Cluster, Grain, SingleNodeIdentityLookup, State
from dbgrains.testing import EmbeddedRedis


class Counter(Grain, transactional=True):
    count = State(int, default=0)

    async def add(self) -> None:
        self.count.value += 1


@pytest.mark.parametrize("has_redis", [True, False])
async def test_single_node_lookup_warns_only_with_redis(caplog, has_redis):
    caplog.set_level(logging.INFO, "dbgrains")
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        url = redis.url if has_redis else None
        async with Cluster("shop", kinds=[Counter], redis=url, lookup=SingleNodeIdentityLookup()) as cluster:
            await cluster.grain(Counter, "a").add()

    levels = [one.levelname for one in caplog.records if "state is stored only in the memory" in one.getMessage()]
    assert levels == ["WARNING" if has_redis else "INFO"]
