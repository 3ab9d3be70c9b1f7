"""Fault injection in the in-memory database."""

import asyncio

import pytest

from dbgrains.backends.memory.database import MemoryDatabase
from dbgrains.backends.memory.identity import MemoryIdentityStorage
from dbgrains.errors import StorageUnavailableError
from dbgrains.lookups.db.storage import Claimed, Held, LeaseCode, LeaseTerms, NoLease, Quarantined, StaleRequest
from tests.support.claims import claim, generation_of

OPEN = LeaseTerms(ttl_s=60, gap_s=60, quarantine_s=0)
TIMEOUT_S = 0.1


@pytest.fixture
def database() -> MemoryDatabase:
    return MemoryDatabase()


async def connected(database: MemoryDatabase, name: str, terms: LeaseTerms = OPEN) -> MemoryIdentityStorage:
    storage = MemoryIdentityStorage(database)
    await storage.start("shop", terms, operation_timeout_s=TIMEOUT_S)
    await storage.join(0, name, "n", f"{name}:1", 0)
    return storage


async def own(storage: MemoryIdentityStorage, name: str, key: str) -> int:
    [reply] = await claim(storage, (key, 1), member=name)
    assert isinstance(reply, Claimed), reply
    return reply.token


async def test_stall_delays_all_responses(database: MemoryDatabase):
    storage = await connected(database, "a")
    database.stall()
    with pytest.raises(StorageUnavailableError, match=r"lookup had no answer within 0\.1 s"):
        await storage.lookup(0, ["k/a"])

    waiting = asyncio.create_task(storage.lookup(0, ["k/a"]))
    await asyncio.sleep(0)
    database.resume()

    assert await waiting == [None]


async def test_failing_database_applies_nothing(database: MemoryDatabase):
    storage = await connected(database, "a")
    database.failure = StorageUnavailableError("out of memory")
    with pytest.raises(StorageUnavailableError, match="out of memory"):
        await claim(storage, ("k/a", 1))
    database.failure = None

    assert await storage.lookup(0, ["k/a"]) == [None]


@pytest.mark.parametrize(("hook", "applied"), [("on_request", False), ("on_reply", True)])
async def test_lost_reply_has_effect_unlike_lost_request(database: MemoryDatabase, hook: str, applied: bool):
    storage = await connected(database, "a")
    generation = await generation_of(storage)
    lost: list[str] = []

    async def lose(verb: str) -> None:
        lost.append(verb)
        raise StorageUnavailableError("lost on the way")

    setattr(database, hook, lose)
    with pytest.raises(StorageUnavailableError, match="lost on the way"):
        await storage.claim(0, "a", "n", [("k/a", 1)], generation=generation)
    setattr(database, hook, None)

    assert lost == ["claim"]
    assert (await storage.lookup(0, ["k/a"]) != [None]) is applied


async def test_late_duplicate_sees_current_data(database: MemoryDatabase):
    storage = await connected(database, "a")
    generation = await generation_of(storage)
    gate = asyncio.Event()

    async def hold(verb: str) -> None:
        await gate.wait()

    database.on_request = hold
    late = asyncio.create_task(storage.claim(0, "a", "n", [("k/a", 1)], generation=generation))
    await asyncio.sleep(0)
    database.on_request = None
    [newer] = await claim(storage, ("k/a", 2))
    gate.set()

    assert isinstance(newer, Claimed)
    assert await late == [StaleRequest(newer.token)]


async def test_lossy_restart_drops_newest_and_changes_history(database: MemoryDatabase):
    storage = await connected(database, "a")
    generation = (await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)).generation
    kept = await own(storage, "a", "k/kept")
    snapshot, before = database.snapshot(), database.history_id
    await own(storage, "a", "k/lost")

    database.step_clock(0.001)  # tokens follow the clock, which a real restart advances
    database.restart(lose_after=snapshot)

    assert database.history_id != before
    reply = await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)
    assert reply.code is LeaseCode.REGEN
    [seen, unseen] = await storage.lookup(0, ["k/kept", "k/lost"])
    assert seen is not None
    assert unseen is None
    assert reply.token_floor > kept


async def test_promoted_replica_diverges_from_old_primary(database: MemoryDatabase):
    a, b = await connected(database, "a"), await connected(database, "b")
    snapshot = database.snapshot()
    await own(a, "a", "k/old")

    replica = database.promote(lose_after=snapshot)
    b.database = replica

    assert isinstance((await claim(b, ("k/old", 1), member="b"))[0], Claimed)
    assert isinstance((await claim(a, ("k/new", 2)))[0], Claimed)
    assert await b.lookup(0, ["k/new"]) == [None]
    strict = MemoryIdentityStorage(replica.promote())
    await strict.start("shop", LeaseTerms(60, 60, 8), operation_timeout_s=TIMEOUT_S)
    assert isinstance((await claim(strict, ("k/other", 3)))[0], Quarantined)


async def test_in_flight_request_reaches_old_primary(database: MemoryDatabase):
    storage = await connected(database, "a")
    generation = await generation_of(storage)
    replica = database.promote()
    database.stall()
    waiting = asyncio.create_task(storage.claim(0, "a", "n", [("k/a", 1)], generation=generation))
    await asyncio.sleep(0)

    storage.database = replica
    database.resume()
    await waiting

    assert database.shard("shop", 0).records.keys() == {"k/a"}
    assert replica.shard("shop", 0).records.keys() == set()


async def test_clock_jump_expires_leases(database: MemoryDatabase):
    a, b = await connected(database, "a"), await connected(database, "b")
    token, generation = await own(a, "a", "k/a"), await generation_of(a)
    assert await claim(b, ("k/a", 1), member="b") == [Held(token, "a", "a:1")]

    database.step_clock(61)

    assert await a.claim(0, "a", "n", [("k/a", 2)], generation=generation) == [NoLease()]
    await b.join(0, "b", "n", "b:1", 0)
    assert isinstance((await claim(b, ("k/a", 2), member="b"))[0], Claimed)


async def test_unreadable_history_hides_restarts(database: MemoryDatabase):
    database.history_readable = False
    storage = await connected(database, "a")
    generation = (await storage.renew(0, "a", "n", token_seen=0, generation=0, more=False)).generation

    database.restart()

    reply = await storage.renew(0, "a", "n", token_seen=0, generation=generation, more=False)
    assert reply.code is LeaseCode.OK
