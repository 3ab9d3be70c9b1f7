"""`dbgrains.run` freezes long-lived objects, and bounds frozen garbage. Each test needs a process of its own."""

import re
import subprocess
import sys
import textwrap

import pytest

pytestmark = pytest.mark.slow

PRELUDE = """
import asyncio, gc, itertools, logging, signal, sys, time, weakref
from dbgrains import Cluster, ClusterConfig, Grain, State, run, transaction
from dbgrains.core.cluster.garbage_collection import freezer, manager, rules
from dbgrains.core.cluster.garbage_collection.throttle import throttle

logging.basicConfig(level=logging.INFO, stream=sys.stdout)
freezer.COLLECT_INTERVAL_S = freezer.FREEZE_AFTER_S = 0.0  # collect and freeze at every tick
freezer.available_bytes = lambda: 2**40
alive = weakref.WeakSet()

class Vehicle(Grain, transactional=False):
    position = State(int, default=0)

    @transaction
    async def move(self, has_cycle: bool) -> None:
        self.position.value += 1
        self.route = [str(number) for number in range(1_000)]
        self.itself = self if has_cycle else None
        alive.add(self)

    async def park(self) -> None:
        self.context.deactivate()

def is_frozen(tracked):
    return not any(found is tracked for found in gc.get_objects())

async def until_frozen():
    tracked = []
    while not is_frozen(tracked):
        await asyncio.sleep(0.01)

async def churn(cluster, *, has_cycle):
    '''Replace 50 grains 14 times, each time after they were frozen. Returns the most that were in memory.'''
    most = 0
    for wave in range(14):
        vehicles = [cluster.grain(Vehicle, f"{wave}-{number}") for number in range(50)]
        await asyncio.gather(*(vehicle.move(has_cycle) for vehicle in vehicles))
        await until_frozen()
        most = max(most, len(alive))
        await asyncio.gather(*(vehicle.park() for vehicle in vehicles))
    return most

async def wait_for_ticks(count):
    seen = {throttle._ticked_at}
    while len(seen) <= count:
        await asyncio.sleep(0.01)
        seen.add(throttle._ticked_at)
"""


def output_of(application):
    command = [sys.executable, "-c", PRELUDE + textwrap.dedent(application)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def freed_by_thaws(output):
    return [int(count) for count in re.findall(r"frozen objects collected.* freed=(\d+)", output)]


def test_churn_without_cycles_needs_no_thaw():
    output = output_of("""
        async def main(cluster):
            assert await churn(cluster, has_cycle=False) <= 100

        run(Cluster("fleet", kinds=[Vehicle]), until=main)
        assert not is_frozen(alive)
    """)

    assert "frozen objects collected" not in output


def test_frozen_cycles_are_thawed_after_a_warning_and_a_renewal():
    output = output_of("""
        from dbgrains import LeaseConfig
        from dbgrains.testing.cluster_fixture import MemorySite

        rules.WARN_FRACTION = 0.0
        rules.SHORT_THAW_S = 60.0
        manager.WARNING_INTERVAL_S = 0.000_001  # every pause gets a warning, which must not suppress the estimate
        lease = LeaseConfig(ttl_s=600, renew_interval_s=100, gap_s=101, margin_s=101, quarantine_s=600)
        site = MemorySite()
        asyncio.run(site.open("fleet"))
        parts = site.parts()
        cluster = Cluster(
            "fleet", kinds=[Vehicle], config=ClusterConfig(lease=lease), provider=parts.provider, lookup=parts.lookup,
            remote=parts.remote, transport=parts.transport,
        )
        unfreeze, expiries = gc.unfreeze, []

        def record_expiry():
            expiries.append(time.monotonic() + cluster.lookup.lease_left_s)

        async def main(cluster):
            await until_frozen()
            record_expiry()
            gc.unfreeze = lambda: (record_expiry(), unfreeze())
            assert await churn(cluster, has_cycle=True) <= 200
            gc.unfreeze = unfreeze

        run(cluster, until=main)
        assert len(expiries) > 1
        assert all(later > earlier + 0.05 for earlier, later in itertools.pairwise(expiries)), expiries
    """)

    assert output.index("expected_pause_s") < output.index("frozen objects collected")
    assert max(freed_by_thaws(output)) >= 50


def test_growing_grains_cause_a_long_thaw_only_when_memory_is_low():
    output = output_of("""
        rules.SHORT_THAW_S = 0.0
        rules.tolerated_pause_s = lambda lease: 0.0

        async def main(cluster):
            await asyncio.gather(*(cluster.grain(Vehicle, str(number)).move(False) for number in range(500)))
            await until_frozen()
            for vehicle in alive:
                vehicle.route += [str(number) for number in range(1_500)]
            print("grown")
            await wait_for_ticks(3)
            print("memory is low")
            freezer.available_bytes = lambda: 0
            await wait_for_ticks(3)

        run(Cluster("fleet", kinds=[Vehicle]), until=main)
    """)

    before, _, after = output.partition("grown")[2].partition("memory is low")
    assert (len(freed_by_thaws(before)), len(freed_by_thaws(after))) == (0, 1)


def test_deactivated_grains_that_the_application_keeps_cause_one_thaw():
    output = output_of("""
        rules.SHORT_THAW_S = 60.0

        async def main(cluster):
            await cluster.grain(Vehicle, "1").move(False)
            kept = list(alive)
            await until_frozen()
            await cluster.grain(Vehicle, "1").park()
            await wait_for_ticks(8)

        run(Cluster("fleet", kinds=[Vehicle]), until=main)
    """)

    assert len(freed_by_thaws(output)) == 1


@pytest.mark.parametrize(
    ("setting", "when"),
    [
        ("gc.freeze()", "before"),
        ("gc.freeze()", "after"),
        ("gc.disable()", "before"),
        ("gc.set_threshold(99)", "after"),
    ],
)
def test_settings_of_the_application_end_freezing(setting, when):
    output_of(f"""
        own = []

        async def main(cluster):
            if {when == "after"}:
                await until_frozen()
                own.append([])
                {setting}
            later = []
            await wait_for_ticks(2)
            assert not is_frozen(later)

        if {when == "before"}:
            {setting}
        run(Cluster("fleet"), until=main)
        assert is_frozen(own) == {setting == "gc.freeze()"}
        assert gc.isenabled() == {setting != "gc.disable()"}
    """)


def test_embedded_member_and_member_without_gc_management_freeze_nothing():
    output_of("""
        async def unmanaged(cluster):
            assert not is_frozen(alive)

        async def embedded():
            async with Cluster("fleet"):
                await wait_for_ticks(2)
                assert not is_frozen(alive)

        run(Cluster("fleet", config=ClusterConfig(manage_gc=False)), until=unmanaged)
        asyncio.run(embedded())
    """)


def test_freezing_of_the_cli_is_not_taken_for_the_applications(tmp_path):
    application = tmp_path / "fleet.py"
    application.write_text(
        PRELUDE
        + textwrap.dedent("""
            class Check:
                async def start(self, cluster):
                    self.task = asyncio.create_task(until_frozen())
                    self.task.add_done_callback(lambda _: signal.raise_signal(signal.SIGTERM))

                async def stop(self):
                    pass

            cluster = Cluster("fleet", extensions=[Check()])
        """)
    )

    subprocess.run([sys.executable, "-m", "dbgrains", "run", str(application)], timeout=60, check=True)
