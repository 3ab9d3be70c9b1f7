"""A member postpones useless garbage collections and reports long ones, without harming its host application."""

import asyncio
import gc
import os
import sys
import time
import weakref

import pytest

from dbgrains import Cluster, ClusterConfig, FailureDetectionConfig, Grain, LeaseConfig, LoopStalled, SyncCluster
from dbgrains.core.cluster import garbage_collection
from dbgrains.core.cluster.garbage_collection import throttle
from dbgrains.core.cluster.garbage_collection.rules import RAISED_THRESHOLD
from dbgrains.testing.cluster_fixture import cluster_of
from tests.support.waiting import until

OLD = 10 if gc.get_threshold()[2] else 0  # the incremental collector has no third threshold
PYTHONS = (2_000, 10, OLD)
RAISED = (RAISED_THRESHOLD, 10, OLD)


@pytest.fixture(autouse=True)
def _default_collector():
    throttle.throttle.after_fork()  # another test of this process may have left a member running
    before = gc.get_threshold()
    gc.set_threshold(*PYTHONS)
    yield
    gc.set_threshold(*before)
    gc.enable()


class Cycle:
    def __init__(self):
        self.itself = self


class SlowCycle(Cycle):
    """Makes the collection that frees it last."""

    def __init__(self, duration_s):
        super().__init__()
        self.duration_s = duration_s

    def __del__(self):
        time.sleep(self.duration_s)


class Allocator(Grain):
    async def start_collection(self, duration_s: float) -> None:
        SlowCycle(duration_s)
        gc.collect(0)


def collect_nothing():
    """Return the thresholds after an unproductive collection."""
    gc.collect()
    gc.collect(0)
    return gc.get_threshold()


async def test_unproductive_collection_postpones_the_next_until_a_tick():
    async with Cluster("shop"):
        assert collect_nothing() == RAISED

        await until(lambda: gc.get_threshold() == PYTHONS)


@pytest.mark.skipif(not OLD, reason="the incremental collector keeps this much garbage by itself")
async def test_cycles_of_the_host_are_freed_at_pythons_pace():
    alive, most = weakref.WeakSet(), 0
    async with Cluster("shop"):
        collect_nothing()
        await until(lambda: gc.get_threshold() == PYTHONS)
        for _ in range(3_000):  # so that the first collection is productive
            Cycle()

        for _ in range(20_000):
            alive.add(Cycle())
            most = max(most, len(alive))

    assert most < 2_500


def test_collections_of_a_synchronous_host_are_timed_but_run_no_python_code():
    """Python would ignore the KeyboardInterrupt of a Ctrl-C that is handled in such code."""
    called = []
    with SyncCluster("shop"):
        before_s = throttle.throttle.collecting_s()
        SlowCycle(0.02)

        sys.setprofile(lambda frame, event, _: called.append(frame.f_globals["__name__"]))
        gc.collect()
        sys.setprofile(None)

        assert throttle.throttle.collecting_s() - before_s >= 0.02
        assert [module for module in called if module.startswith(garbage_collection.__name__)] == []


async def test_collector_is_restored_after_the_last_member():
    callbacks = list(gc.callbacks)
    async with Cluster("first"):
        async with Cluster("second"):
            pass
        assert collect_nothing() == RAISED

    assert (collect_nothing(), gc.callbacks) == (PYTHONS, callbacks)


async def test_client_leaves_the_collector_alone():
    callbacks = list(gc.callbacks)
    async with cluster_of(1, client=True) as fixture:
        await fixture.leave(fixture.members[0])

        assert (collect_nothing(), gc.callbacks) == (PYTHONS, callbacks)


async def test_setting_turns_everything_off():
    callbacks = list(gc.callbacks)
    async with Cluster("shop", config=ClusterConfig(manage_gc=False)):
        assert (collect_nothing(), gc.callbacks) == (PYTHONS, callbacks)


@pytest.mark.parametrize("own", [(50_000, 10, OLD), (100, 10, OLD), (2_000, 20, OLD), (0, 10, OLD)])
@pytest.mark.parametrize("is_set_first", [True, False])
async def test_thresholds_of_the_application_are_preserved(own, is_set_first):
    if is_set_first:
        gc.set_threshold(*own)
    async with Cluster("shop"):
        collect_nothing()
        if not is_set_first:
            gc.set_threshold(*own)

        throttle.throttle.tick()

        assert collect_nothing() == own
    assert gc.get_threshold() == own


async def test_disabled_collector_stays_disabled():
    async with Cluster("shop"):
        gc.disable()
        dropped = weakref.ref(Cycle())
        collections = gc.get_stats()

        throttle.throttle.tick()
        await asyncio.gather(*(asyncio.sleep(0) for _ in range(1_000)))

    assert (gc.isenabled(), gc.get_stats()) == (False, collections)
    assert dropped() is not None


async def test_nothing_is_postponed_while_the_event_loop_does_not_run(monkeypatch):
    async with Cluster("shop"):
        assert collect_nothing() == RAISED

        monkeypatch.setattr(throttle, "TICKS_MISSING_S", 0.0)

        assert collect_nothing() == PYTHONS


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_forked_child_has_pythons_thresholds():
    async with Cluster("shop"):
        collect_nothing()

        if (child := os.fork()) == 0:
            os._exit(gc.get_threshold() != PYTHONS or collect_nothing() != PYTHONS)

        assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0


@pytest.mark.gate
async def test_stall_by_a_collection_blames_no_grain(caplog):
    stalls = []
    config = ClusterConfig(failure_detection=FailureDetectionConfig(stalled_after_s=0.3))
    async with Cluster("shop", kinds=[Allocator], config=config) as cluster:
        cluster.system.event_stream.subscribe(LoopStalled, stalls.append)

        await cluster.grain(Allocator, "innocent").start_collection(0.7)
        await until(lambda: any(stall.for_s >= 0.7 for stall in stalls))

    assert (stalls[-1].is_garbage_collection, stalls[-1].identity) == (True, "")
    assert "cause='garbage collection'" in caplog.text
    assert "innocent" not in caplog.text
    assert "threatens the lease" not in caplog.text, "a single process has no lease"


@pytest.mark.slow
async def test_member_warns_once_before_pauses_reach_its_lease(caplog):
    lease = LeaseConfig(ttl_s=60, renew_interval_s=1, gap_s=2, margin_s=57.8, quarantine_s=60)  # tolerates 1.2 s
    async with cluster_of(1, kinds=[Allocator], config=ClusterConfig(lease=lease)) as fixture:
        for _ in range(2):
            await fixture.members[0].grain(Allocator, "a").start_collection(0.45)
            await until(lambda: gc.get_threshold() == PYTHONS and "threatens the lease" in caplog.text)

    (warning,) = [line for line in caplog.text.splitlines() if "threatens the lease" in line]
    assert "tolerated_s=1.2" in warning
    assert "`dbgrains run`" in warning
