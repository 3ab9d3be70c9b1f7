"""Full garbage collections are rare while a cluster runs."""

import gc

import pytest

from dbgrains import Cluster, SingleNodeIdentityLookup
from dbgrains.cluster import garbage_collection
from dbgrains.cluster.garbage_collection import THRESHOLD

PYTHONS = (700, 10, 10)


@pytest.fixture(autouse=True)
def thresholds(monkeypatch):
    # Another test of this process may have left a cluster running.
    monkeypatch.setattr(garbage_collection, "threshold", garbage_collection.CollectionThreshold())
    before = gc.get_threshold()
    gc.set_threshold(*PYTHONS)
    yield
    gc.set_threshold(*before)


def alone(name="alone"):
    return Cluster(name=name, lookup=SingleNodeIdentityLookup())


async def test_full_gc_is_rare_until_last_cluster_leaves():
    async with alone("first"):
        async with alone("second"):
            assert gc.get_threshold() == THRESHOLD
        assert gc.get_threshold() == THRESHOLD
    assert gc.get_threshold() == PYTHONS


async def test_thresholds_set_before_start_are_preserved():
    gc.set_threshold(50_000, 20, 100)
    async with alone():
        assert gc.get_threshold() == (50_000, 20, 100)
    assert gc.get_threshold() == (50_000, 20, 100)


async def test_thresholds_set_while_running_are_preserved():
    async with alone():
        gc.set_threshold(50_000, 20, 100)
    assert gc.get_threshold() == (50_000, 20, 100)


async def test_unstarted_cluster_changes_nothing():
    await alone().shutdown()

    assert gc.get_threshold() == PYTHONS

    async with alone():
        assert gc.get_threshold() == THRESHOLD
