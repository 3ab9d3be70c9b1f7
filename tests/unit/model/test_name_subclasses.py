"""Names that are instances of a subclass of `str`."""

from collections.abc import AsyncIterator
from datetime import timedelta
from enum import Enum, StrEnum

import pytest

from dbgrains import Cluster, Grain, Reminders, State, StateMap, Topics, workflow
from dbgrains.errors import InvalidIdentityError
from dbgrains.model.identity import ClusterIdentity


class Region(str, Enum):  # noqa: UP042  it formats as "Region.EU"
    EU = "eu"


class Zone(StrEnum):
    EU = "eu"


class Sku(str):
    __slots__ = ()


NAMES = {"enum": Region.EU, "str_enum": Zone.EU, "subclass": Sku("eu"), "text": "eu"}


class Sales(Grain, transactional=True):
    total = State(int, default=0)

    async def add(self, cents: int) -> int:
        self.total.value += cents
        return self.total.value

    async def on_receive(self, cents: int) -> None:
        self.total.value += cents

    async def remind(self, name: str) -> list[str]:
        await self.reminders.set(NAMES[name], self.close, after=60)
        return [one.name for one in await self.reminders.list()]

    async def close(self) -> None: ...

    @workflow
    async def approve(self, name: str) -> int:
        await workflow.step(NAMES[name], int)
        assert workflow.patched(NAMES[name])
        return await workflow.wait(NAMES[name], int, timeout=60)

    @workflow
    async def limited(self) -> None:
        async with workflow.limit(Region.EU, concurrency=1):
            pass


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    extensions = [Reminders(), Topics(keep={Region.EU: timedelta(days=1)})]
    async with Cluster("names", kinds=[Sales], extensions=extensions) as running:
        yield running


async def _call(use, cluster):
    result = use(cluster)
    if hasattr(result, "__await__"):
        await result


USES = {
    "identity": lambda cluster: cluster.grain(Sales, Region.EU),
    "identity of a request": lambda cluster: cluster.request(Region.EU, "sales", 1),
    "kind of a request": lambda cluster: cluster.request("eu", Region.EU, 1),
    "kind": lambda _: type("Other", (Grain,), {}, kind=Region.EU),
    "always": lambda _: Sales.kind(always=[Region.EU]),
    "idempotency key": lambda cluster: cluster.grain(Sales, "eu", idempotency_key=Region.EU),
    "key of a request": lambda cluster: cluster.request("eu", "sales", 1, idempotency_key=Region.EU),
    "key of a job": lambda cluster: cluster.outbox.options(key=Region.EU),
    "publish": lambda cluster: cluster.publisher().publish(Region.EU, 1),
    "outbox.publish": lambda cluster: cluster.outbox.publish(Region.EU, 1),
    "subscribe": lambda cluster: cluster.subscribe(Region.EU, cluster.grain(Sales, "eu"), guarantee="at_most_once"),
    "subscriber": lambda cluster: cluster.subscribe(
        "eu", ClusterIdentity("sales", Region.EU), guarantee="at_most_once"
    ),
    "messages": lambda cluster: cluster.messages(Region.EU),
    "state": lambda _: State(int, default=0, name=Region.EU),
    "map": lambda _: StateMap(str, int, name=Region.EU),
    "cluster": lambda _: Cluster(Region.EU),
}


@pytest.mark.parametrize("use", USES)
async def test_name_with_two_spellings_is_rejected(cluster: Cluster, use: str):
    await cluster.grain(Sales, "eu").add(0)  # an active grain is found by equality

    with pytest.raises(InvalidIdentityError, match=r"equals 'eu', but formats as 'Region\.EU'"):
        await _call(USES[use], cluster)


async def test_limit_with_two_spellings_blocks_its_run(cluster: Cluster):
    run = await cluster.grain(Sales, "eu").limited.start()

    status = await run.status()

    assert status.state == "blocked"
    assert "formats as 'Region.EU'" in status.problem


@pytest.mark.parametrize("name", [Zone.EU, Sku("eu")], ids=["str_enum", "subclass"])
async def test_harmless_subclass_equals_its_text(cluster: Cluster, name: str):
    sales = cluster.grain(Sales, name, idempotency_key=name)
    await sales.add(5)
    await cluster.subscribe(name, sales, guarantee="at_least_once")

    await cluster.publisher().publish(name, 2, wait_for="delivered")

    assert await cluster.grain(Sales, "eu", idempotency_key="eu").add(5) == 5
    assert await cluster.grain(Sales, "eu").add(0) == 7
    assert type(sales.cluster_identity.identity) is str


@pytest.mark.parametrize("name", ["enum", "str_enum", "subclass"])
async def test_reminder_is_named_by_the_value(cluster: Cluster, name: str):
    sales = cluster.grain(Sales, "eu")
    await sales.remind("text")

    assert await sales.remind(name) == ["eu"]


@pytest.mark.parametrize("name", ["enum", "str_enum", "subclass"])
async def test_runs_steps_and_signals_are_named_by_the_value(cluster: Cluster, name: str):
    approve = cluster.grain(Sales, "eu").approve
    run = await approve.options(key=NAMES[name]).start(name)

    await run.signal(NAMES[name], 7, key=NAMES[name])

    assert await approve.options(key="eu").run.result() == 7
