"""An int or a UUID as an identity, and the equality of a grain with its references."""

import asyncio
from dataclasses import dataclass
from uuid import UUID
from weakref import WeakSet

import pytest

from dbgrains import Cluster, Grain, State, SyncCluster, workflow
from dbgrains.testing.cluster_fixture import cluster_of


class User(Grain):
    async def name(self) -> str:
        return self.context.identity

    async def name_of(self, number: int) -> str:
        return await self.context.grain(User, number).name()

    async def compare(self, other: User) -> list[bool]:
        return [self == other, other == self, other in [self]]

    async def on_receive(self, message: str) -> str:
        return self.context.identity

    @workflow
    async def compare_in_run(self, other: User) -> list[bool]:
        return [self == other, other == self, other in [self]]

    @workflow
    async def greet(self) -> list[str]:
        try:
            users = [self.context.grain(User, number) for number in (7, 8)]
        except TypeError:
            users = [self.context.grain(User, name) for name in ("7", "text")]
        names = [await user.name() for user in users if user != self or user not in {self}]
        await asyncio.sleep(60)
        return names


class Club(User, transactional=True):
    members = State(set[User], default=set())

    async def join(self) -> int:
        self.members.value.add(self)
        self.context.deactivate()
        return len(self.members.value)

    async def leave(self) -> int:
        self.members.value.discard(self)
        return len(self.members.value)


@dataclass
class Record(User):
    visits: int = 0


@dataclass
class Unequal(User):
    def __eq__(self, other):
        return False

    __hash__ = None


@pytest.fixture
async def cluster():
    async with Cluster("test", kinds=[User, Club, Record, Unequal]) as cluster:
        yield cluster


@pytest.mark.parametrize("key", [0, -7, UUID(int=7)])
async def test_a_key_and_its_string_are_one_grain(cluster, key):
    user = cluster.grain(User, key)
    run = await user.greet.start()

    assert user == cluster.grain(User, str(key))
    assert await user.name() == await cluster.request(key, "user", "?") == str(key)
    assert await cluster.request_or_none(key, "user", "?") == str(key)
    assert await cluster.get(key, "user") == await cluster.get(str(key), "user")
    assert [found.id async for found in cluster.runs(User.greet, identity=key)] == [run.id]


@pytest.mark.parametrize("mistake", [None, True, 7.0, b"7"])
async def test_other_types_are_rejected(cluster, mistake):
    with pytest.raises(TypeError, match="identity"):
        cluster.grain(User, mistake)
    with pytest.raises(TypeError, match="identity"):
        await cluster.request(mistake, "user", "?")


def test_blocking_references_and_grains_take_an_int():
    with SyncCluster("test", kinds=[User]) as cluster:
        assert cluster.grain(User, 7).name_of(8) == "8"


async def test_options_and_fixtures_take_an_int():
    assert list(User.kind(always=range(2)).always) == ["0", "1"]
    async with cluster_of(1, kinds=[User]) as fixture:
        await fixture.members[0].grain(User, 7).name()

        assert fixture.owner_of(7, "user") is fixture.members[0]


@pytest.mark.parametrize(("cls", "is_equal"), [(User, True), (Record, True), (Unequal, False)])
async def test_a_grain_equals_its_reference_unless_it_defines_eq(cluster, cls, is_equal):
    ada = cluster.grain(cls, "ada")

    assert await ada.compare(ada) == [is_equal] * 3
    assert await ada.compare(cluster.grain(cls, "bob")) == [False] * 3
    assert await ada.compare(cluster.grain(Club, "ada")) == [False] * 3


async def test_a_run_equals_the_reference_of_its_grain(cluster):
    ada = cluster.grain(User, "ada")

    assert await ada.compare_in_run(ada) == [True] * 3
    assert await ada.compare_in_run(cluster.grain(User, "bob")) == [False] * 3


async def test_dataclass_objects_still_compare_their_fields(cluster):
    assert Record(1) == Record(1) != Record(2)


async def test_a_stored_set_has_a_grain_once(cluster):
    club = cluster.grain(Club, "chess")

    assert [await club.join(), await club.join(), await club.leave()] == [1, 1, 0]


async def test_an_object_keeps_the_hash_from_its_constructor():
    registry = WeakSet()

    class Registered(Grain):
        def __init__(self):
            registry.add(self)

        async def is_known(self) -> bool:
            return self in registry

    async with Cluster("test", kinds=[Registered]) as cluster:
        assert await cluster.grain(Registered, "ada").is_known()


async def test_a_mixin_keeps_its_hash():
    class Hashed:
        def __hash__(self):
            return 5

    class Mixed(Grain, Hashed):
        async def hashed(self) -> int:
            return hash(self)

    async with Cluster("test", kinds=[Mixed]) as cluster:
        assert await cluster.grain(Mixed, "ada").hashed() == 5


@pytest.mark.parametrize(("is_upgraded", "names"), [(True, ["8"]), (False, ["7", "text"])])
async def test_a_run_replays_under_the_rules_of_its_start(cluster, monkeypatch, is_upgraded, names):
    with monkeypatch.context() as patch:
        if not is_upgraded:  # releases before 0.7.0 did not record the patch
            patch.setattr("dbgrains.workflows.replay.execution.Execution.patched", lambda *_: False)
        run = await cluster.grain(User, 7).greet.start()
        await cluster.pass_time(1)

    await cluster.pass_time(60)

    assert await run.result() == names
