"""A queue deletes an expired run without activating it, unless the run has changed or is in use."""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import timedelta
from uuid import uuid4

import pytest
from redis.asyncio import Redis
from structlog.testing import capture_logs

from dbgrains import Cluster, DbgrainsError, Grain, GrainError, PostgresStateStore, Reminders, workflow
from dbgrains.errors import StorageUnavailableError
from dbgrains.interfaces.past_activation import PastActivation
from dbgrains.interfaces.state_store import SaveCode
from dbgrains.state.memory import MemoryStateStore
from dbgrains.state.store_selection import declared_state_store
from dbgrains.testing.postgres_server import binaries
from dbgrains.testing.redis_server import EmbeddedRedis
from dbgrains.workflows.runs.retention import Retention
from tests.support.backup import exported, imported, postgres_place, redis_place
from tests.support.postgres_standby import PostgresPair
from tests.support.waiting import until

KEEP = timedelta(seconds=1)
DAY = timedelta(days=1)

outages: list[str] = []


async def weigh() -> None:
    if outages:
        raise ConnectionError(outages.pop())


class Parcel(Grain):
    @workflow(keep=KEEP, keep_failed=KEEP)
    async def send(self, label: str, rounds: int = 0, waits: bool = False) -> str:
        if rounds:
            return workflow.restart(label, rounds - 1, waits)
        await workflow.options(attempts=1).step("weigh", weigh)
        if waits:
            await workflow.wait("paid", bool)
        return label

    @workflow(keep=KEEP)
    async def order(self, label: str) -> str:
        child = await self.send.options(key="k").start(label)
        await workflow.wait("read", bool)
        return await child.result()

    @workflow(keep=KEEP)
    async def forward(self) -> str:
        async with workflow.limit("vans", concurrency=1):
            return await self.send("child")

    @workflow(keep=DAY)
    async def store(self, label: str) -> str:
        return label


class Site:
    """A cluster that records how its runs are deleted. Clear `gate` to delay the deletions of its queues."""

    def __init__(self, database, url, monkeypatch):
        self.database, self.url, self._monkeypatch = database, url, monkeypatch
        self.gate, self.has_deletion = asyncio.Event(), asyncio.Event()
        self.gate.set()
        self.replies, self.activated, self.error = [], [], None
        delete_run = Retention.delete_run

        async def recorded(retention, **options):
            await delete_run(retention, **options)
            self.activated.append(retention._store.name.kind)

        monkeypatch.setattr(Retention, "delete_run", recorded)

    def new_cluster(self, name):
        options = {"redis": self.url} if self.database == "redis" else {}
        if self.database == "postgres":
            states = PostgresStateStore(self.url)
            options = {"extensions": [states, Reminders(states.reminder_store())]}
        self.cluster = Cluster(name, kinds=[Parcel], **options)
        return self.cluster

    @property
    def parcel(self):
        return self.cluster.grain(Parcel, "17")

    def watch_deletions(self):
        store = declared_state_store(self.cluster)
        write = store.write

        async def watched(activation, *arguments):
            if not isinstance(activation, PastActivation):
                return await write(activation, *arguments)
            self.has_deletion.set()
            await self.gate.wait()
            reply = await write(activation, *arguments)
            self.replies.append(reply.code)
            if self.error is not None:
                raise self.error
            return reply

        self._monkeypatch.setattr(store, "write", watched)

    def place(self, name):
        return (redis_place if self.database == "redis" else postgres_place)(name, self.url)

    async def deactivate_runs(self):
        kinds = [hosted for kind, hosted in self.cluster._hosted.items() if kind.startswith("parcel.")]
        cells = [cell for hosted in kinds for cell in hosted.active.values()]
        for cell in cells:
            cell.deactivate()
        await until(lambda: all(cell.is_stopped for cell in cells) and not any(hosted.pending for hosted in kinds))

    async def leftovers(self):
        """What the database has of any run."""
        if self.database == "redis":
            async with Redis.from_url(self.url.partition("?")[0]) as redis:
                found = await redis.keys("*parcel.*/17*")
                for key in await redis.keys("*"):
                    if await redis.type(key) == b"zset":
                        found += [one for one in await redis.zrange(key, 0, -1) if b"parcel." in one]
                return found
        store = declared_state_store(self.cluster)
        if self.database == "memory":
            entries = [one for one in store._indexes.entries.entries if b"parcel." in one]
            return entries + [one for one in store._records if one.kind.startswith("parcel.")]
        async with store.pool.connection() as connection:
            query = "SELECT grain, name FROM dbgrains_{} WHERE cluster = $1 AND grain LIKE 'parcel.%'"
            tables = ("values", "entries", "index_entries", "reminders")
            return [row for table in tables for row in await connection.fetch(query.format(table), store.cluster)]

    async def until_empty(self):
        async def is_empty():
            with suppress(StorageUnavailableError):
                return not await self.leftovers()

        await until(is_empty, 40)


@pytest.fixture(params=[pytest.param(one, marks=pytest.mark.thorough) for one in ("redis", "postgres")])
async def site(request, monkeypatch):
    outages.clear()
    async with AsyncExitStack() as stack:
        url = request.getfixturevalue("postgres_url") if request.param == "postgres" else ""
        if request.param == "redis":
            url = (await stack.enter_async_context(EmbeddedRedis(skip_quarantine=True))).url
        site = Site(request.param, url, monkeypatch)
        await stack.enter_async_context(site.new_cluster(uuid4().hex))
        site.watch_deletions()
        stack.callback(site.gate.set)
        yield site


def on(*databases):
    return pytest.mark.parametrize("site", databases, indirect=True)


with_test_clock = on("memory", pytest.param("postgres", marks=pytest.mark.thorough))


async def is_deleted(run):
    try:
        await run.status()
    except GrainError as error:
        return error.code == "run_not_found"
    return False


async def has_state(run, state):
    with suppress(DbgrainsError):
        return (await run.status()).state == state


@pytest.mark.gate
@on("redis")
async def test_expired_run_is_deleted_without_an_activation(site):
    await site.parcel.send.start("a")
    assert await site.leftovers()

    await site.until_empty()

    await until(lambda: site.replies)
    assert (site.replies, site.activated) == ([SaveCode.OK], [])


async def test_restarted_and_reloaded_run_leaves_no_signals_or_index_entries(site):
    run = await site.parcel.send.start("a", 2, True)
    await until(lambda: has_state(run, "waiting"))
    await site.cluster.workflow(run.id).signal("paid", "not a bool")
    await site.deactivate_runs()
    await run.signal("paid", True)

    await site.until_empty()

    await until(lambda: site.replies)
    assert (site.replies, site.activated) == ([SaveCode.OK], [])


async def test_awaited_child_and_holder_of_a_slot_are_deleted_and_free_it(site):
    runs = [await site.parcel.forward.start() for _ in range(2)]

    assert await asyncio.gather(*(run.result() for run in runs)) == ["child", "child"]

    await site.until_empty()


async def test_late_deletion_spares_a_retried_run(site):
    site.gate.clear()
    outages.append("the scale is down")
    run = await site.parcel.send.start("a", 0, True)
    await site.has_deletion.wait()
    assert await run.retry(failed=True)
    await until(lambda: has_state(run, "waiting"))
    await site.deactivate_runs()

    site.gate.set()

    assert await until(lambda: site.replies) == [SaveCode.FENCED]
    await run.signal("paid", True)
    await site.until_empty()


async def test_late_deletion_spares_the_next_run_with_its_key(site):
    site.gate.clear()
    send = site.parcel.send.options(key="k")
    first = await send.start("a")
    await site.has_deletion.wait()
    await first.delete()
    second = await send.start("b", 0, True)  # it reaches the same version
    await until(lambda: has_state(second, "waiting"))
    await site.deactivate_runs()

    site.gate.set()

    assert await until(lambda: site.replies) == [SaveCode.FENCED]
    assert await has_state(second, "waiting")


async def test_run_that_is_active_again_deletes_itself(site):
    site.gate.clear()
    run = await site.parcel.send.start("a")
    await site.has_deletion.wait()
    assert await run.result() == "a"

    site.gate.set()

    await until(lambda: site.activated)
    assert (site.replies, site.activated) == ([SaveCode.FENCED], ["parcel.send"])
    await site.until_empty()


async def test_parent_that_joins_after_the_end_keeps_the_result(site):
    site.gate.clear()
    child = await site.parcel.send.options(key="k").start("a")
    await child.result()
    parent = await site.parcel.order.start("a")
    await until(lambda: has_state(parent, "waiting"))
    await site.deactivate_runs()

    site.gate.set()

    await until(lambda: site.activated)
    assert await is_deleted(child)
    await parent.signal("read", True)
    assert await parent.result() == "a"


@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_retained_result_outlives_the_next_run_with_its_key(site, is_reloaded):
    parent = await site.parcel.order.start("a")
    await until(lambda: site.activated)
    second = await site.parcel.send.options(key="k").start("b", 0, True)
    if is_reloaded:
        await site.deactivate_runs()
    await second.signal("paid", True)

    await until(lambda: len(site.activated) == 2)

    assert site.replies == []
    await parent.signal("read", True)
    assert await parent.result() == "a"


@pytest.mark.parametrize("error", [StorageUnavailableError("the reply was lost"), KeyError("a wrapper has failed")])
async def test_error_of_a_deletion_falls_back_to_a_call(site, error):
    site.error = error
    await site.parcel.send.start("a")

    await until(lambda: site.activated)

    await site.until_empty()


@with_test_clock
async def test_activation_does_not_serve_its_deleted_run(site):
    store = site.parcel.store.options(key="k")
    first = await store.start("a")
    await site.cluster.reminders.pass_time(2 * DAY)
    assert (site.replies, site.activated) == ([SaveCode.OK], [])
    assert await is_deleted(first)
    await store.start("b")
    await site.cluster.reminders.pass_time(2 * DAY)

    with capture_logs() as logs:
        assert await store("c") == "c"

    assert [line for line in logs if line["log_level"] in ("warning", "error")] == []


@on("memory")
async def test_store_without_the_capability_calls_the_run(monkeypatch, site):
    monkeypatch.delattr(MemoryStateStore, "_forgets_inactive_grains")
    await site.parcel.store.start("a")

    await site.cluster.reminders.pass_time(2 * DAY)

    assert (site.replies, site.activated, await site.leftovers()) == ([], ["parcel.store"], [])


async def test_imported_run_deletes_itself(site, tmp_path):
    site.gate.clear()
    await site.parcel.send.start("a")
    await site.has_deletion.wait()
    await exported(site.place(site.cluster.name), tmp_path / "runs.jsonl", site.cluster.name)
    assert 'expiry\\":{' in (tmp_path / "runs.jsonl").read_text()
    site.gate.set()
    await until(lambda: site.replies)
    await imported(site.place(name := uuid4().hex), tmp_path / "runs.jsonl")
    site.replies.clear()

    async with site.new_cluster(name):
        site.watch_deletions()
        await until(lambda: site.activated, 30)
        await site.until_empty()

    assert site.replies == []


@pytest.fixture(params=["redis", "postgres"])
def lagging_database(request):
    """Its name and URL, a function that starts the lag, and one that loses all writes since."""
    if request.param == "redis":
        options = {"appendonly": "no", "save": "3600 1"}
        with EmbeddedRedis(persistent=True, skip_quarantine=True, options=options) as redis:
            url = f"{redis.url}?allow_data_loss=true"
            yield "redis", url, lambda: redis.command("SAVE"), lambda: redis.restart(crash=True)
        return
    if binaries() is None:
        pytest.skip("PostgreSQL is not installed")
    with PostgresPair(synchronous=False) as pair:
        yield "postgres", pair.url, pair.pause_replication, lambda: (pair.promote(), pair.standby.stop(crashes=True))


@pytest.mark.thorough
@pytest.mark.timeout(180)
async def test_failover_repeats_a_lost_deletion_and_spares_a_run_whose_end_it_lost(lagging_database, monkeypatch):
    database, url, lag, fail_over = lagging_database
    site = Site(database, url, monkeypatch)
    async with site.new_cluster("parcels"):
        site.watch_deletions()
        site.gate.clear()
        revived = await site.parcel.send.start("a", 0, True)
        await until(lambda: has_state(revived, "waiting"))
        await site.parcel.send.start("b")
        await site.has_deletion.wait()
        await asyncio.to_thread(lag)
        site.gate.set()
        assert await until(lambda: site.replies) == [SaveCode.OK]
        site.gate.clear()
        site.has_deletion.clear()
        await revived.signal("paid", True)
        await site.has_deletion.wait()

        await asyncio.to_thread(fail_over)
        site.gate.set()

        await until(lambda: has_state(revived, "waiting"), 60)
        await revived.signal("paid", True)
        await site.until_empty()
