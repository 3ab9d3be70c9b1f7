"""What remains of idempotency keys after their grain's deletion, on each database."""

import asyncio
import uuid
from datetime import timedelta

import pytest

from dbgrains import Cluster, GrainError, PostgresStateStore, RedisIdentityStorage, Reminders
from dbgrains.state.search.values import read_here
from dbgrains.testing.cluster_fixture import open_storage
from tests.support.keyed_person import SECRET, Person, assert_erased, found_people, person
from tests.support.waiting import until

pytestmark = pytest.mark.slow


class ErasureSuite:
    @pytest.fixture
    async def town(self, stores):
        name = f"town-{uuid.uuid4().hex[:8]}"
        if "redis" in stores:
            await open_storage(RedisIdentityStorage(stores["redis"]), name)
        async with Cluster(name, kinds=[Person], **stores) as cluster:
            yield cluster

    async def test_deletion_keeps_keys_without_their_answers(self, town):
        await person(town, "a").move(1)
        await person(town, "b").receive()

        assert await person(town, "c").take_out() == f"1 {SECRET}"

        assert await person(town).stored() == (3, 0)
        await assert_erased(person(town, "a").move(1))
        await assert_erased(person(town, "b").receive())
        await assert_erased(person(town, "c").take_out())
        assert await person(town).read() == ("", 0)
        assert await found_people(town) == [[], []]

    async def test_retried_deletion_spares_the_next_grain(self, town):
        for key in "ab":
            await person(town).move(1)
            await person(town, key).close()
        await person(town, "c").receive()

        for key in "ab":
            await person(town, key).close()

        assert await person(town).read() == ("", 1)
        assert await found_people(town) == [["ada"], ["ada"]]

    async def test_page_omits_grain_that_is_deleted_after_the_index_is_read(self, town, monkeypatch):
        async def delete_and_read(*arguments):
            await person(town, "a").close()
            return await read_here(*arguments)

        await person(town).move(1)
        await person(town, name="bob").move(2)
        monkeypatch.setattr("dbgrains.state.search.find.read_here", delete_and_read)

        page = await town.find(Person).page(10, values=Person.address)

        assert page.values == [f"2 {SECRET}"]

    async def test_rollback_erases_nothing(self, town):
        await person(town, "a").move(1)

        with pytest.raises(GrainError, match="regretted"):
            await person(town, "b").close(is_regretted=True)

        assert await person(town, "a").move(1) == f"1 {SECRET}"

    @pytest.mark.thorough
    @pytest.mark.timeout(300)
    async def test_many_keys_are_erased_and_kept(self, town):
        async def is_erased():
            return await person(town).stored() == (10_502, 1)

        for first in range(0, 10_500, 250):
            await asyncio.gather(*(person(town, key).move(key) for key in range(first, first + 250)))

        await person(town, "close").close()
        await person(town, "new").move(0)

        for key in range(0, 10_500, 100):
            await assert_erased(person(town, key).move(key))
        await until(is_erased, timeout=50)
        assert await person(town, "new").move(0) == f"0 {SECRET}"


class ExpirySuite(ErasureSuite):
    """For the databases on which a test can pass time."""

    @pytest.mark.parametrize("is_active", [False, True])
    async def test_record_goes_with_its_last_key_but_job_stays(self, town, is_active):
        await person(town, "a").move(1)
        await person(town, "b").close()
        await town.outbox.call_later(timedelta(days=7), person(town).receive)
        if is_active:
            await person(town).read()

        await town.reminders.pass_time(timedelta(days=2))
        await person(town).leave()
        await town.reminders.pass_time(timedelta(days=1))

        assert await town.reminders.store.count("person/ada") == 1
        assert await person(town).stored() == (0, 0)
        await town.reminders.pass_time(timedelta(days=5))
        assert await person(town).read() == ("", 1)


class TestMemory(ExpirySuite):
    @pytest.fixture
    def stores(self):
        return {}


class TestRedis(ErasureSuite):
    @pytest.fixture
    def stores(self, valkey):
        return {"redis": valkey.url}


@pytest.mark.thorough
class TestRedisCluster(ErasureSuite):
    @pytest.fixture
    def stores(self, cluster_servers):
        return {"redis": cluster_servers.url}


@pytest.mark.thorough
class TestPostgres(ExpirySuite):
    @pytest.fixture
    def stores(self, postgres):
        states = PostgresStateStore(postgres.dsn)
        return {"extensions": [states, Reminders(states.reminder_store())]}


@pytest.mark.thorough
class TestPostgresWithRemindersInRedis(ErasureSuite):
    @pytest.fixture
    def stores(self, postgres, valkey):
        return {"redis": valkey.url, "extensions": [PostgresStateStore(postgres.dsn)]}
