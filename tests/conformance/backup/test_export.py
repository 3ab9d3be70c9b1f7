"""Export and import of grains between databases."""

import asyncio
import time
import uuid
from collections.abc import AsyncIterator, Sequence
from datetime import timedelta
from pathlib import Path

import pytest

from dbgrains import (
    Cluster,
    ClusterConfig,
    DbgrainsError,
    DbIdentityLookup,
    Grain,
    LeaseConfig,
    PostgresStateStore,
    RedisIdentityStorage,
    Reminders,
    SingleNodeIdentityLookup,
    State,
    StateList,
    StateMap,
    transaction,
)
from dbgrains.backup.databases import PostgresExportBackend, RedisExportBackend
from dbgrains.backup.export import Exported
from dbgrains.backup.file_format import (
    FORMAT,
    ExportedGrain,
    ExportedReminder,
    ExportWriter,
    Head,
    read_export,
)
from dbgrains.backup.restore import Imported
from dbgrains.interfaces.state_store import StoredValues
from dbgrains.jobs.queue.calls import FORGET
from dbgrains.jobs.queue.rules import Plan, Progress
from dbgrains.jobs.queue.store import Place, StoredReminder
from dbgrains.model.identity import key_form, shard_of
from dbgrains.state.session import IMPORTED, is_partial
from dbgrains.testing.cluster_fixture import open_storage
from dbgrains.testing.postgres_server import PostgresServer
from dbgrains.testing.redis_server import EmbeddedRedis, RedisServer
from tests.support.backup import exported, imported, postgres_place, redis_place
from tests.support.redis_deployments import ClusterServers

MANY = 2_500
"""Entries of a map that needs several parts."""


class Cart(Grain, transactional=False):
    total = State(int, default=0)
    lines = StateMap(str, int)
    notes = StateList(str, maxlen=10)

    async def fill(self, count: int) -> None:
        await self.lines.put_many({f"sku {number}": number for number in range(count)})
        await self.notes.append(f"{count} lines")
        await self.total.save(count)
        await self.reminders.set("remind", self.remind, after=timedelta(days=2))
        await self.outbox.call_later(timedelta(days=2), self.remind)

    async def sell(self) -> None:
        """Save a value, a reminder and a call in one transaction."""
        async with transaction(self):
            await self.total.save(self.total.value + 1)
            await self.reminders.set(f"sold {self.total.value}", self.remind, after=timedelta(days=2))

    async def add(self, sku: str) -> None:
        await self.lines.put(sku, 1)

    async def skus(self) -> list[str]:
        return [sku async for sku, _ in self.lines.items()]

    async def expect(self) -> None:
        await self.reminders.set("remind", self.remind, after=timedelta(days=2))

    async def buy(self) -> None:
        await self.total.save(1)
        await self.reminders.cancel("remind")

    async def clear(self) -> None:
        await self.forget()

    async def start_over(self) -> None:
        async with transaction(self):
            await self.outbox.call_later(timedelta(days=2), self.remind)
            await self.forget()

    async def remind(self) -> None:
        """Do nothing."""

    async def seen(self) -> tuple[int, int, list[str], int, int]:
        reminders = await self.reminders.list()
        grain = key_form("cart", self.context.identity)
        stored = await self.context.system.cluster.reminders.store.count(grain)
        return self.total.value, await self.lines.count(), self.notes[:], len(reminders), stored


class Shelf(Grain, listed=True, transactional=False):
    total = State(int, default=0)

    async def fill(self) -> None:
        await self.total.save(1)


@pytest.fixture
async def name(valkey: RedisServer) -> str:
    """The name of a new cluster that need not wait for the quarantine of an empty Redis."""
    name = f"export-{uuid.uuid4().hex[:8]}"
    await open_storage(RedisIdentityStorage(valkey.url), name)
    return name


def in_redis(name: str, url: str) -> Cluster:
    config = ClusterConfig(lease=LeaseConfig.fast())
    return Cluster(name, kinds=[Cart, Shelf], lookup=DbIdentityLookup(RedisIdentityStorage(url)), config=config)


def in_postgres(name: str, dsn: str) -> Cluster:
    states = PostgresStateStore(dsn)
    extensions = [states, Reminders(states.reminder_store())]
    return Cluster(name, kinds=[Cart, Shelf], lookup=SingleNodeIdentityLookup(), extensions=extensions)


async def seen_in(cluster: Cluster, counts: Sequence[int]) -> list[object]:
    return list(await asyncio.gather(*(cluster.grain(Cart, f"c {count}").seen() for count in counts)))


@pytest.mark.thorough
async def test_grains_move_between_backends(
    tmp_path: Path,
    valkey: RedisServer,
    name: str,
    postgres: PostgresServer,
    cluster_servers: ClusterServers,
):
    counts = [*range(1, 120), MANY]
    async with in_redis(name, valkey.url) as cluster:
        for count in counts:
            await cluster.grain(Cart, f"c {count}").fill(count)
        before = await seen_in(cluster, counts)

        from_redis = await exported(redis_place(name, valkey.url), tmp_path / "redis.jsonl", name)

    assert from_redis == Exported(len(counts))
    assert before[-1] == (MANY, MANY, [f"{MANY} lines"], 1, 2)
    assert await imported(postgres_place(name, postgres.dsn), tmp_path / "redis.jsonl") == Imported(len(counts))
    again = await imported(postgres_place(name, postgres.dsn), tmp_path / "redis.jsonl")
    assert again == Imported(known=len(counts))
    async with in_postgres(name, postgres.dsn) as cluster:
        assert await seen_in(cluster, counts) == before

        await exported(postgres_place(name, postgres.dsn), tmp_path / "postgres.jsonl", name, "cart", cluster)

    readable = {part.identity: part.readable for part in read_export(tmp_path / "postgres.jsonl") if part.readable}
    assert readable["c 2"] == {"total": 2, "lines": {"sku 0": 0, "sku 1": 1}, "notes": ["2 lines"]}
    assert await imported(redis_place(name, cluster_servers.url), tmp_path / "postgres.jsonl") == Imported(len(counts))
    async with in_redis(name, cluster_servers.url) as cluster:
        assert await seen_in(cluster, counts) == before


@pytest.mark.gate
async def test_grain_snapshot_is_consistent(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        cart = cluster.grain(Cart, "ada")
        await cart.sell()
        place = redis_place(name, valkey.url)
        of_grain, left = place.reminders.of_grain, [None] * 2

        async def sell_before(grain: str) -> Sequence[StoredReminder]:
            if left:
                left.pop()
                await cart.sell()
            return await of_grain(grain)

        place.reminders.of_grain = sell_before  # type: ignore[method-assign]
        await exported(place, path, name)

    (grain,) = read_export(path)
    assert (grain.values[""], len(grain.reminders)) == (b"\x03", 3)


async def test_includes_reminders_of_concurrent_commit(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        cart = cluster.grain(Cart, "ada")
        await cart.sell()
        place = redis_place(name, valkey.url)
        look, left = place.states.look, [None]

        async def sell_before(reader: object) -> object:
            if left:
                left.pop()
                await place.reminders.of_grain("cart/ada")  # gives a concurrent read time to finish
                await cart.sell()
            return await look(reader)

        place.states.look = sell_before
        await exported(place, path, name)

    (grain,) = read_export(path)
    assert (grain.values[""], len(grain.reminders)) == (b"\x02", 2)


@pytest.mark.slow
@pytest.mark.parametrize("has_saved_first", [False, True])
async def test_includes_grain_swapping_reminder_and_state(
    tmp_path: Path, valkey: RedisServer, name: str, has_saved_first: bool
):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        ada = cluster.grain(Cart, "ada")
        await (ada.add("tea") if has_saved_first else ada.expect())
        place = redis_place(name, valkey.url)
        listed, steps = place.reminders.grains, [ada.start_over if has_saved_first else ada.buy]

        async def change_around(kind: str) -> AsyncIterator[Sequence[str]]:
            grains = [some async for some in listed(kind)] if has_saved_first else None
            if steps:
                await steps.pop()()
            for some in [some async for some in listed(kind)] if grains is None else grains:
                yield some

        place.reminders.grains = change_around
        await exported(place, path, name)

    (grain,) = read_export(path)
    assert (bool(grain.values), bool(grain.reminders)) == (not has_saved_first, has_saved_first)


async def test_includes_concurrently_recreated_grain(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        ada = cluster.grain(Cart, "ada")
        await ada.buy()
        place = redis_place(name, valkey.url)
        listed, is_first = place.reminders.grains, [True]

        async def change_between(kind: str) -> AsyncIterator[Sequence[str]]:
            if not is_first:
                await ada.buy()
            async for some in listed(kind):
                yield some
            if is_first and is_first.pop():
                await ada.clear()
                await ada.expect()

        place.reminders.grains = change_between
        await exported(place, path, name)

    (grain,) = read_export(path)
    assert (bool(grain.values), grain.reminders) == (True, [])


async def test_omits_reminder_of_transient_state(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        ada = cluster.grain(Cart, "ada")
        await ada.expect()
        place = redis_place(name, valkey.url)
        of_grain = place.reminders.of_grain

        async def sell_and_forget_around(grain: str) -> Sequence[StoredReminder]:
            place.reminders.of_grain = of_grain
            await ada.sell()
            reminders = await of_grain(grain)
            await ada.clear()
            return reminders

        place.reminders.of_grain = sell_and_forget_around
        await exported(place, path, name)

    assert list(read_export(path)) == []


async def test_includes_stateless_grain_with_busy_reminders(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        ada = cluster.grain(Cart, "ada")
        await ada.expect()
        place = redis_place(name, valkey.url)
        of_grain = place.reminders.of_grain

        async def set_anew_before(grain: str) -> Sequence[StoredReminder]:
            await ada.expect()
            return await of_grain(grain)

        place.reminders.of_grain = set_anew_before
        assert await exported(place, path, name) == Exported(grains=1)


class Till(Grain, transactional=True):
    total = State(int, default=0)

    async def add(self) -> None:
        self.total.value += 1


@pytest.mark.parametrize(("changes", "without_keys"), [(0, []), (2, ["till/busy"])])
async def test_names_busy_grain_that_lacks_its_keys(tmp_path, valkey, name, changes, without_keys):
    async with Cluster(name, kinds=[Till], redis=valkey.url) as cluster:
        for number in range(200):
            await cluster.grain(Till, "busy", idempotency_key=str(number)).add()
        place, left = redis_place(name, valkey.url), iter(range(changes))
        of_grain = place.reminders.of_grain

        async def change_before(grain):
            if next(left, None) is not None:
                await cluster.grain(Till, "busy").add()
            return await of_grain(grain)

        place.reminders.of_grain = change_before

        assert await exported(place, tmp_path / "tills.jsonl", name) == Exported(grains=1, without_keys=without_keys)


@pytest.mark.slow
async def test_postgres_batches_small_grains(tmp_path, postgres):
    name = f"pages-{uuid.uuid4().hex[:8]}"
    async with in_postgres(name, postgres.dsn) as cluster:
        for count in (0, 1, 12, 199, 200):
            await cluster.grain(Cart, str(count)).fill(count)
        await cluster.grain(Cart, "only a reminder").expect()
        await cluster.grain(Cart, "1").clear()
    together, singly = postgres_place(name, postgres.dsn), postgres_place(name, postgres.dsn)
    singly.has_snapshots = False
    look, looked_at = together.states.look, set()

    async def record_look(reader):
        looked_at.add(reader.cluster_identity.identity)
        return await look(reader)

    together.states.look = record_look
    assert await exported(together, tmp_path / "together.jsonl", name) == Exported(grains=5)
    await exported(singly, tmp_path / "singly.jsonl", name)

    assert list(read_export(tmp_path / "together.jsonl")) == list(read_export(tmp_path / "singly.jsonl"))
    assert looked_at == {"200"}


@pytest.mark.slow
async def test_postgres_export_is_one_snapshot(tmp_path, postgres):
    name = f"snapshot-{uuid.uuid4().hex[:8]}"
    async with in_postgres(name, postgres.dsn) as cluster:
        ada, bob, eve = (cluster.grain(Cart, identity) for identity in ("ada", "bob", "eve"))
        await ada.fill(MANY)
        await bob.fill(2)
        await exported(postgres_place(name, postgres.dsn), tmp_path / "quiet.jsonl", name)
        place = postgres_place(name, postgres.dsn)
        scan = place.states.scan

        async def write_before_each_page(*arguments):
            await asyncio.gather(ada.sell(), ada.add("tea"), bob.clear(), eve.buy())
            return await scan(*arguments)

        place.states.scan = write_before_each_page
        assert await exported(place, tmp_path / "busy.jsonl", name) == Exported(grains=2)

    assert list(read_export(tmp_path / "busy.jsonl")) == list(read_export(tmp_path / "quiet.jsonl"))


@pytest.mark.thorough
async def test_rdb_copy_exports_its_snapshot(tmp_path):
    path = tmp_path / "carts.jsonl"
    async with EmbeddedRedis(options={"dir": str(tmp_path)}) as live, in_redis("shop", live.url) as cluster:
        await cluster.grain(Cart, "c 3").fill(3)
        before = await seen_in(cluster, [3, 4])
        live.reply_to("SAVE")
        await cluster.grain(Cart, "c 3").clear()
        await cluster.grain(Cart, "c 4").fill(4)

        async with EmbeddedRedis(options={"dir": str(tmp_path)}) as copy:
            assert await exported(redis_place("shop", copy.url), path, "shop") == Exported(grains=1)

        assert await imported(redis_place("restored", live.url), path) == Imported(1)
        async with in_redis("restored", live.url) as restored:
            assert await seen_in(restored, [3, 4]) == before


async def test_includes_maps_created_after_start(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        await cluster.grain(Cart, "ada").sell()
        place = redis_place(name, valkey.url)
        grains = place.grains

        async def fill_after_first(kind: str) -> AsyncIterator[Sequence[str]]:
            async for some in grains(kind):
                await cluster.grain(Cart, "ada").fill(3)
                yield some

        place.grains = fill_after_first  # type: ignore[method-assign]
        await exported(place, path, name)

    (grain,) = read_export(path)
    assert {of: len(entries) for of, entries in grain.maps.items()} == {"lines": 3, "notes": 1}


async def test_first_version_data_is_exported_and_preserved(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        assert (await cluster.grain(Cart, "new").seen())[0] == 0
    valkey.reply_to("HSET", f"{{dg:{name}:0}}:S:cart/old", "v", "1", "t", "1", "d", "\x07")

    await exported(redis_place(name, valkey.url), path, name)

    (grain,) = read_export(path)
    assert (grain.identity, grain.values) == ("old", {"": b"\x07"})
    assert await imported(redis_place(name, valkey.url), path) == Imported(others=["cart/old"])


@pytest.mark.gate
async def test_redis_reminders_with_postgres_state(
    tmp_path: Path,
    valkey: RedisServer,
    name: str,
    postgres: PostgresServer,
):
    path = tmp_path / "carts.jsonl"

    def place(name: str) -> PostgresExportBackend:
        states = PostgresStateStore(postgres.dsn)
        states.serve(name)
        return PostgresExportBackend(states, RedisIdentityStorage(valkey.url).reminder_store())

    def in_both(name: str) -> Cluster:
        lookup = DbIdentityLookup(RedisIdentityStorage(valkey.url))
        config = ClusterConfig(lease=LeaseConfig.fast())
        return Cluster(name, kinds=[Cart], lookup=lookup, extensions=[PostgresStateStore(postgres.dsn)], config=config)

    async with in_both(name) as cluster:
        await cluster.grain(Cart, "c 3").fill(3)
        await cluster.grain(Cart, "c 0").expect()
        before = await seen_in(cluster, [0, 3])

    await exported(place(name), path, name)

    assert await imported(place(f"{name}-new"), path) == Imported(2)
    assert await imported(place(f"{name}-new"), path) == Imported(known=2)
    async with in_both(f"{name}-new") as cluster:
        assert await seen_in(cluster, [0, 3]) == before == [(0, 0, [], 1, 1), (3, 3, ["3 lines"], 1, 2)]


async def test_import_skips_grain_with_other_entries(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 1, maps={"lines": [(b"tea", b"\x01")]}))
        writer.finish()
    async with in_redis(name, valkey.url) as cluster:
        await cluster.grain(Cart, "ada").add("milk")

    assert await imported(redis_place(name, valkey.url), path) == Imported(others=["cart/ada"])


@pytest.mark.gate
async def test_partial_import_is_unusable_and_replaceable(tmp_path: Path, valkey: RedisServer, name: str):
    old, new = tmp_path / "old.jsonl", tmp_path / "new.jsonl"
    with ExportWriter(old, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 1, maps={"lines": [(b"tea", b"\x01")]}, more=True))
        writer.write(ExportedGrain("cart", "ada", 1, maps={"lines": [(b"water", b"\x01")]}))
        writer.finish()
    with ExportWriter(new, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 1, maps={"lines": [(b"milk", b"\x01")]}))
        writer.finish()
    place = redis_place(name, valkey.url)
    write, left = place.write, [None]

    async def stop_after_one(*arguments: object) -> object:
        left.pop()
        return await write(*arguments)  # type: ignore[arg-type]

    place.write = stop_after_one  # type: ignore[assignment,method-assign]
    with pytest.raises(IndexError):
        await imported(place, old)
    await place.close()
    async with in_redis(name, valkey.url) as cluster:
        with pytest.raises(DbgrainsError, match="has written only a part"):
            await cluster.grain(Cart, "ada").skus()
    place = redis_place(name, valkey.url)
    with pytest.raises(DbgrainsError, match="has written only a part"):
        await exported(place, tmp_path / "half.jsonl", name)
    await place.close()

    assert await imported(redis_place(name, valkey.url), new) == Imported(1)

    async with in_redis(name, valkey.url) as cluster:
        assert await cluster.grain(Cart, "ada").skus() == ["milk"]


@pytest.mark.parametrize("database", ["redis", "postgres"])
async def test_import_revives_no_finished_reminder(
    tmp_path: Path,
    valkey: RedisServer,
    name: str,
    postgres: PostgresServer,
    database: str,
):
    path, day_us = tmp_path / "carts.jsonl", 86_400_000_000
    forget = Plan(FORGET, every_us=30 * day_us, times=1).as_text()
    remind = Plan("remind").as_text()
    reminders = [
        ExportedReminder(FORGET, 1, forget, "{}"),
        ExportedReminder("over", 2, remind, Progress(over=True).as_text()),
        ExportedReminder("failed", 3, remind, Progress(failed=True).as_text()),
        ExportedReminder("due", 4, remind, "{}"),
    ]
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 1, {"total": b"\x07"}, reminders=reminders))
        writer.finish()
    places = [
        redis_place(name, valkey.url) if database == "redis" else postgres_place(name, postgres.dsn) for _ in range(2)
    ]

    await imported(places[0], path)

    await places[1].open(is_new=False)
    store = places[1].reminders
    stored = {one.name: one.due_us for one in await store.of_grain("cart/ada")}
    queue = shard_of("cart/ada", store.queues)
    due = [one.name for _, one in (await store.due(queue, Place(), 10)).due]
    failed = [one.name for one in (await store.page(queue, 0, failed=True)).reminders]
    await places[1].close()
    assert (due, failed) == (["due"], ["failed"])
    assert stored.pop(FORGET) > store.now_us + 29 * day_us, "the grain is in use from now on"
    assert stored == {"over": 2, "failed": 3, "due": 4}


@pytest.mark.gate
async def test_import_skips_active_or_saved_grain(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        for identity in ("runs", "saved", "new"):
            writer.write(ExportedGrain("cart", identity, 1, {"total": b"\x07"}))
        writer.finish()
    async with in_redis(name, valkey.url) as cluster:
        await cluster.grain(Cart, "saved").fill(1)
    async with in_redis(name, valkey.url) as cluster:
        assert (await cluster.grain(Cart, "runs").seen())[0] == 0

        found = await imported(redis_place(name, valkey.url), path)

        assert (found.grains, found.known, sorted(found.others)) == (1, 0, ["cart/runs", "cart/saved"])
        totals = [(await cluster.grain(Cart, identity).seen())[0] for identity in ("runs", "saved", "new")]
        assert totals == [0, 1, 7]


async def test_postgres_restores_just_deleted_grain(tmp_path, postgres):
    name, path = f"restore-{uuid.uuid4().hex[:8]}", tmp_path / "carts.jsonl"
    async with in_postgres(name, postgres.dsn) as cluster:
        await cluster.grain(Cart, "c 3").fill(3)
        before = await seen_in(cluster, [3])
        await exported(postgres_place(name, postgres.dsn), path, name)
        await cluster.grain(Cart, "c 3").clear()

        assert await imported(postgres_place(name, postgres.dsn), path) == Imported(1)

        assert await seen_in(cluster, [3]) == before


@pytest.mark.slow
async def test_stateless_grain_keeps_newer_reminders(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"

    async def set_reminder() -> int:
        async with in_redis(name, valkey.url) as cluster:
            await cluster.grain(Cart, "ada").expect()
            return (await cluster.reminders.store.get("cart/ada", "remind")).due_us

    await set_reminder()
    await exported(redis_place(name, valkey.url), path, name)
    newer_us = await set_reminder()

    assert (await imported(redis_place(name, valkey.url), path)).others == ["cart/ada"]

    async with in_redis(name, valkey.url) as cluster:
        assert (await cluster.reminders.store.get("cart/ada", "remind")).due_us == newer_us


@pytest.mark.slow
@pytest.mark.parametrize("database", ["redis", "postgres"])
async def test_no_search_misses_imported_grains(
    tmp_path: Path,
    valkey: RedisServer,
    name: str,
    postgres: PostgresServer,
    database: str,
):
    path = tmp_path / "shelves.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("shelf", "new", 1, {"total": b"\x07"}))
        writer.finish()
    in_database, place = (
        (in_redis(name, valkey.url), redis_place(name, valkey.url))
        if database == "redis"
        else (in_postgres(name, postgres.dsn), postgres_place(name, postgres.dsn))
    )
    async with in_database as cluster:
        await cluster.grain(Shelf, "old").fill()
        assert [shelf async for shelf in cluster.find(Shelf)] == [cluster.grain(Shelf, "old")]

        await imported(place, path)

        assert await cluster.find(Shelf).count() == 2


@pytest.mark.slow
async def test_interrupted_export_and_import_resume(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        await asyncio.gather(*(cluster.grain(Cart, f"c {count}").fill(count) for count in (1, 2, MANY)))
    await exported(redis_place(name, valkey.url), path, name)
    lines = path.read_bytes().splitlines(keepends=True)
    path.write_bytes(b"".join(lines[:3]) + lines[3][:20])

    await exported(redis_place(name, valkey.url), path, name)

    grains = [part for part in read_export(path) if not part.more]
    assert sorted(grain.identity for grain in grains) == ["c 1", "c 2", f"c {MANY}"]

    target, place = f"{name}-new", redis_place(f"{name}-new", valkey.url)
    write, left = place.write, [None] * 4

    async def stop_after_some(*arguments: object) -> object:
        left.pop()
        return await write(*arguments)  # type: ignore[arg-type]

    place.write = stop_after_some  # type: ignore[assignment,method-assign]
    with pytest.raises(IndexError):
        await imported(place, path)
    await place.close()
    found = await imported(redis_place(target, valkey.url), path)

    assert (found.others, found.grains + found.known) == ([], 3)
    async with in_redis(target, valkey.url) as cluster:
        assert await seen_in(cluster, [MANY]) == [(MANY, MANY, [f"{MANY} lines"], 1, 2)]


@pytest.mark.gate
async def test_reimport_revives_no_finished_calls(tmp_path, valkey):
    name, path = f"parts-{uuid.uuid4().hex[:8]}", tmp_path / "carts.jsonl"
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        for number in range(3):
            call = ExportedReminder(f"pay {number}", 3, Plan("remind").as_text(), Progress().as_text())
            writer.write(ExportedGrain("cart", "ada", 1, reminders=[call], more=number < 2))
        writer.finish()
    place = redis_place(name, valkey.url)
    write, left = place.write, [None] * 2

    async def stop_after_two(*arguments):
        left.pop()
        return await write(*arguments)

    place.write = stop_after_two
    with pytest.raises(IndexError):
        await imported(place, path)
    await place.close()
    place = redis_place(name, valkey.url)
    await place.open(is_new=False)
    await place.reminders.cancel("cart/ada", "pay 0")

    found = await imported(redis_place(name, valkey.url), path)

    stored = await place.reminders.of_grain("cart/ada")
    await place.close()
    assert (found, sorted(one.name for one in stored)) == (Imported(1), ["pay 1", "pay 2"])


@pytest.mark.slow
async def test_postgres_import_survives_call_between_chunks(tmp_path, postgres):
    name, path = f"called-{uuid.uuid4().hex[:8]}", tmp_path / "carts.jsonl"
    async with in_postgres(name, postgres.dsn) as cluster:
        await cluster.grain(Cart, f"c {MANY}").fill(MANY)
    await exported(postgres_place(name, postgres.dsn), path, name)
    place = postgres_place(f"{name}-new", postgres.dsn)
    write = place.write

    async def call_before(grain, token, version, change):
        if version == 1:
            async with in_postgres(f"{name}-new", postgres.dsn) as cluster:
                with pytest.raises(DbgrainsError, match="only a part"):
                    await seen_in(cluster, [MANY])
        return await write(grain, token, version, change)

    place.write = call_before

    assert await imported(place, path) == Imported(1)
    async with in_postgres(f"{name}-new", postgres.dsn) as cluster:
        assert await seen_in(cluster, [MANY]) == [(MANY, MANY, [f"{MANY} lines"], 1, 2)]


@pytest.mark.parametrize(("version", "expected"), [(2, True), (3, True), (4, False)])
def test_grain_is_partial_despite_stale_version_read(version, expected):
    assert is_partial(StoredValues(version, {IMPORTED: b"3"})) is expected


@pytest.mark.slow
async def test_import_into_new_redis_waits_once(tmp_path: Path, valkey: RedisServer):
    name, path, waits = f"new-{uuid.uuid4().hex[:8]}", tmp_path / "carts.jsonl", list[float]()
    with ExportWriter(path, Head(FORMAT, name, "")) as writer:
        writer.write(ExportedGrain("cart", "ada"))
        writer.finish()
    place = RedisExportBackend(name, RedisIdentityStorage(valkey.url), lease=LeaseConfig.fast(), on_wait=waits.append)
    began = time.monotonic()

    found = await imported(place, path)

    assert found == Imported(1)
    assert time.monotonic() - began < 2 * sum(waits)


async def test_interrupted_import_lists_failed_call(tmp_path: Path, valkey: RedisServer, name: str):
    path = tmp_path / "carts.jsonl"
    failed = ExportedReminder("pay", 3, Plan("remind").as_text(), Progress(failed=True).as_text())
    with ExportWriter(path, Head(FORMAT, "shop")) as writer:
        writer.write(ExportedGrain("cart", "ada", 1, reminders=[failed]))
        writer.finish()
    place = redis_place(name, valkey.url)

    async def stop(*_: object) -> None:
        raise InterruptedError

    place.reminders.change = stop  # type: ignore[assignment,method-assign]
    with pytest.raises(InterruptedError):
        await imported(place, path)
    await place.close()

    await imported(redis_place(name, valkey.url), path)

    place = redis_place(name, valkey.url)
    await place.open(is_new=False)
    stored = await place.reminders.of_grain("cart/ada")
    page = await place.reminders.page(shard_of("cart/ada", place.reminders.queues), 0, failed=True)
    await place.close()
    assert [one.name for one in stored] == [one.name for one in page.reminders] == ["pay"]


@pytest.mark.slow
async def test_calls_are_exported_in_due_order(tmp_path, valkey):
    name, path = f"order-{uuid.uuid4().hex[:8]}", tmp_path / "carts.jsonl"
    async with in_redis(name, valkey.url) as cluster:
        for hours in range(20, 0, -1):
            await cluster.outbox.call_later(timedelta(hours=hours), cluster.grain(Cart, "ada").remind)

    await exported(redis_place(name, valkey.url), path, name)

    due = [call.due_us for part in read_export(path) for call in part.reminders]
    assert (len(due), due) == (20, sorted(due))
