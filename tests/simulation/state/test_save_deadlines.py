"""A member keeps the deadlines of `save_later` under load, saves first when it stops, and serves reads in an outage."""

import asyncio
import itertools

import pytest
from structlog.testing import capture_logs

from dbgrains import Grain, OverloadedError, RequestTimeoutError, State, StorageUnavailableError, readonly
from dbgrains.state import save_slots
from dbgrains.telemetry.metrics import METRICS
from tests.support.simulation import on_memory_database


class Sensor(Grain, transactional=False):
    count = State(int, default=0)

    async def record(self, within: float = 1, then_sleep: float = 0) -> int:
        self.count.value += 1
        self.count.save_later(within=within)
        if then_sleep:
            await asyncio.sleep(then_sleep)
        return self.count.value

    async def read(self) -> int:
        return self.count.value

    @readonly
    async def poll(self, sleep: float = 0) -> int:
        await asyncio.sleep(sleep)
        return self.count.value


class Hub(Grain):
    async def record(self, name: str) -> int:
        return await self.context.grain(Sensor, name).record()


class Disk:
    """Makes a database's writes take `write_s` each, one after the other, or fail after `fails_after_s`."""

    def __init__(self, database, write_s=0.0):
        self.count = 0
        self.fails_after_s = None
        self._write_s = write_s
        self._lock = asyncio.Lock()
        database.on_request = self._request

    async def _request(self, verb):
        if verb != "write":
            await asyncio.sleep(0)
            return
        if self.fails_after_s is not None:
            await asyncio.sleep(self.fails_after_s)
            raise StorageUnavailableError("no reply")
        async with self._lock:
            await asyncio.sleep(self._write_s)
        self.count += 1


@pytest.fixture(autouse=True)
def few_slots(monkeypatch):
    """Lets hundreds of grains cause the backlog of many thousands."""
    monkeypatch.setattr(save_slots, "SLOTS_MIN", 16)


def now():
    return asyncio.get_running_loop().time()


def overdue_s(cluster):
    [metric] = (metric for metric in METRICS if metric.name == "dbgrains_save_overdue_seconds")
    [(_, value)] = metric.read(cluster)
    return value


async def duration_of(call):
    began_at = now()
    await call
    return now() - began_at


async def change(cluster, count, within, cls=Sensor):
    await asyncio.gather(*(cluster.grain(cls, str(number)).record(within) for number in range(count)))


@pytest.mark.gate
@pytest.mark.parametrize(("write_s", "is_behind"), [(0.002, False), (0.02, True)])
@pytest.mark.parametrize("is_nested", [False, True])
def test_callers_are_slowed_down_only_to_keep_the_deadline(write_s, is_behind, is_nested):
    async def scenario(cluster, database):
        Disk(database, write_s)
        names, waits, lags, until = map(str, itertools.count()), [], [], now() + 8

        async def feed():
            while now() < until:
                name = next(names)
                call = cluster.grain(Hub, name).record(name) if is_nested else cluster.grain(Sensor, name).record()
                waits.append(await duration_of(call))
                lags.append(overdue_s(cluster))
                await asyncio.sleep(0.1)

        await asyncio.gather(*(feed() for _ in range(10)))
        assert max(lags) < (2.2 if is_nested else 2)  # the member first has to see which kind makes the calls
        assert (max(waits) > 0.05) is is_behind

    on_memory_database(scenario, Sensor, Hub)


@pytest.mark.gate
def test_saves_start_early_if_they_would_be_late():
    async def scenario(cluster, database):
        disk = Disk(database, 0.02)
        await change(cluster, 200, within=0)  # shows the database's speed
        await asyncio.sleep(5)
        await change(cluster, 200, within=10)
        await asyncio.sleep(4)
        assert disk.count == 200
        await asyncio.sleep(7.5)
        assert disk.count == 400

    on_memory_database(scenario, Sensor)


@pytest.mark.gate
def test_nested_call_releases_the_held_calls_ahead_of_it():
    async def scenario(cluster, database):
        Disk(database, 0.02)
        await change(cluster, 300, within=0)
        await asyncio.sleep(1.5)
        held = [asyncio.ensure_future(cluster.grain(Sensor, str(number)).record()) for number in range(20)]
        await asyncio.sleep(0.2)
        assert not held[19].done()
        assert await cluster.grain(Hub, "hub", timeout=0.05).record("19") == 3
        assert await asyncio.gather(*held) == [2] * 20

    on_memory_database(scenario, Sensor, Hub)


@pytest.mark.gate
def test_read_waits_only_behind_a_call_to_its_own_grain():
    async def scenario(cluster, database):
        Disk(database, 0.02)
        await change(cluster, 300, within=0)
        await asyncio.sleep(1.5)
        held = [asyncio.ensure_future(cluster.grain(Sensor, str(number)).record()) for number in range(20)]
        await asyncio.sleep(0.2)
        assert await cluster.grain(Sensor, "20", timeout=0.01).poll() == 1
        assert await cluster.grain(Sensor, "19", timeout=0.2).poll() == 2
        assert not held[18].done()
        await asyncio.gather(*held)

    on_memory_database(scenario, Sensor)


@pytest.mark.gate
def test_polling_does_not_defeat_the_deadline():
    async def scenario(cluster, database):
        Disk(database, 0.02)
        names, lags, until = map(str, itertools.count()), [], now() + 8

        async def feed():
            while now() < until:
                sensor = cluster.grain(Sensor, next(names))
                await sensor.poll()
                assert await asyncio.gather(sensor.poll(0.1), sensor.record(), sensor.poll()) == [0, 1, 1]
                lags.append(overdue_s(cluster))

        await asyncio.gather(*(feed() for _ in range(10)))
        assert max(lags) < 2.5

    on_memory_database(scenario, Sensor)


@pytest.mark.gate
def test_held_calls_that_keep_timing_out_are_shed():
    async def scenario(cluster, database):
        Disk(database, 0.02)
        await change(cluster, 700, within=0)
        calls = []
        for number in range(500):
            calls.append(asyncio.ensure_future(cluster.grain(Sensor, str(number), timeout=2.5).record()))
            await asyncio.sleep(0.02)
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(one, int | OverloadedError | RequestTimeoutError) for one in outcomes)
        assert {int, OverloadedError} <= set(map(type, outcomes[-100:]))

    on_memory_database(scenario, Sensor)


def test_long_methods_delay_only_their_own_saves():
    async def scenario(cluster, database):
        disk = Disk(database)
        slow = asyncio.gather(*(cluster.grain(Sensor, str(number)).record(0, 4) for number in range(50)))
        await asyncio.sleep(3)
        await cluster.grain(Sensor, "other", timeout=0.05).record(0)
        await asyncio.sleep(0.3)
        assert disk.count == 1
        await slow
        await asyncio.sleep(0.1)
        assert disk.count == 51

    on_memory_database(scenario, Sensor)


@pytest.mark.gate
@pytest.mark.parametrize("fails_after_s", [0, 5])
@pytest.mark.parametrize(("options", "active"), [({}, 40), ({"idle_timeout_s": 1}, 0), ({"max_active": 3}, 3)])
def test_outage_is_reported_and_blocks_no_read(fails_after_s, options, active):
    async def scenario(cluster, database):
        disk = Disk(database)
        disk.fails_after_s = fails_after_s
        sensors = [cluster.grain(Sensor, str(number), timeout=0.05) for number in range(40)]
        for sensor in sensors:
            await sensor.record()
        for _ in range(3):
            await asyncio.sleep(4)
            assert [await sensor.read() for sensor in sensors] == [1] * 40
        assert 10 < overdue_s(cluster) < 13

        disk.fails_after_s = None
        await asyncio.sleep(8)
        assert overdue_s(cluster) == 0
        assert sum(one.kind == "sensor" for one in cluster.activations()) == active
        assert [await sensor.read() for sensor in sensors] == [1] * 40

    with capture_logs() as logs:
        on_memory_database(scenario, Sensor.kind(**options))

    assert "save_later is overdue" in [entry["event"] for entry in logs]


def test_saves_start_with_the_request_to_stop():
    async def scenario(cluster, database):
        disk = Disk(database)
        await change(cluster, 50, within=3600)
        busy = asyncio.gather(*(cluster.grain(Sensor, "busy").record(3600, 1) for _ in range(4)))
        cluster.prepare_to_leave()
        await asyncio.sleep(0.3)
        assert disk.count == 50
        await asyncio.sleep(2)
        assert disk.count == 52  # after each turn
        await busy

    on_memory_database(scenario, Sensor)


@pytest.mark.gate
@pytest.mark.parametrize("fails_after_s", [None, 0, 5])
def test_saves_and_hooks_do_not_wait_for_each_other_in_a_shutdown(fails_after_s):
    hooks = []

    class Closing(Sensor):
        async def on_stopping(self) -> None:
            hooks.append(now())
            await asyncio.sleep(1)
            await self.record(3600)

    async def scenario(cluster, database):
        disk = Disk(database)
        await change(cluster, 300, 3600, Closing)
        disk.fails_after_s = fails_after_s
        stopping = asyncio.ensure_future(cluster.shutdown())
        await asyncio.sleep(0.5)
        assert disk.count == (300 if fails_after_s is None else 0)
        await asyncio.sleep(3)
        assert len(hooks) == 300
        disk.fails_after_s = None
        await stopping
        assert disk.count >= 600

    with capture_logs() as logs:
        on_memory_database(scenario, Closing)

    assert not [entry for entry in logs if "changes are lost" in entry["event"]]
