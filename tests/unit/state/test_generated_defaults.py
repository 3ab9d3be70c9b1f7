"""A generated default is stored before the call that has read it returns."""

import asyncio
import random
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from uuid import UUID, uuid4

import pytest

from dbgrains import Cluster, Grain, GrainError, State, readonly, reentrant, transaction


class Document(Grain, transactional=True, listed=True):
    link = State(UUID, default_factory=uuid4)
    title = State(str, default="")

    async def in_transaction(self) -> UUID:
        return self.link.value

    @readonly
    async def reader(self) -> UUID:
        return self.link.value

    @reentrant
    async def interleaved(self) -> UUID:
        return self.link.value

    async def stream(self) -> AsyncIterator[UUID]:
        yield self.link.value
        await asyncio.Event().wait()

    async def reject(self) -> None:
        raise GrainError(f"{self.link.value} is locked")

    async def link_of(self, other: "Document") -> UUID:
        return await other.reader()

    @transaction(across=True)
    async def held_link_of(self, other: "Document") -> UUID:
        return await other.reader()

    @readonly
    async def leave(self) -> str:
        self.context.deactivate()
        return self.title.value


@pytest.fixture
async def cluster():
    async with Cluster("office", kinds=[Document]) as cluster:
        yield cluster


async def first_item(stream):
    link = await anext(stream)
    await stream.aclose()
    return link


@pytest.mark.parametrize(
    "read",
    [
        lambda cluster, plan: plan.in_transaction(),
        lambda cluster, plan: plan.reader(),
        lambda cluster, plan: plan.interleaved(),
        lambda cluster, plan: first_item(plan.stream()),
        lambda cluster, plan: cluster.grain(Document, "plan", idempotency_key="a").in_transaction(),
        lambda cluster, plan: cluster.grain(Document, "other").link_of(plan),
        lambda cluster, plan: cluster.grain(Document, "other").held_link_of(plan),
    ],
)
async def test_a_value_that_a_caller_has_seen_outlasts_the_activation(cluster, read):
    plan = cluster.grain(Document, "plan")

    link = await read(cluster, plan)
    await plan.leave()

    assert await plan.reader() == link


async def test_a_call_that_fails_or_does_not_read_it_stores_nothing(cluster):
    plan = cluster.grain(Document, "plan")

    with pytest.raises(GrainError):
        await plan.reject()
    await plan.leave()

    assert await cluster.find(Document).count() == 0


async def test_a_value_that_on_started_has_read_is_stored():
    class Shared(Document):
        async def on_started(self) -> None:
            self.url = f"/share/{self.link.value}"

        @readonly
        async def share(self) -> str:
            self.context.deactivate()
            return self.url

    async with Cluster("office", kinds=[Shared]) as cluster:
        assert await cluster.grain(Shared, "a").share() == await cluster.grain(Shared, "a").share()


@dataclass
class Settings:
    theme: str = "light"
    token: str = ""


@pytest.mark.parametrize(
    ("annotation", "factory", "count"),
    [
        (Settings, Settings, 0),
        (Settings, lambda: Settings(theme="dark"), 0),
        (list[str], lambda: ["inbox"], 0),
        (Settings, lambda: Settings(token=uuid4().hex), 1),
        (str, lambda: random.choice("AB"), 1),
        (date, date.today, 1),
        (str, lambda: datetime.now(UTC).isoformat(timespec="seconds"), 1),
    ],
)
async def test_only_a_factory_that_generates_values_stores_the_grain(annotation, factory, count):
    class Profile(Grain, transactional=True, listed=True):
        data = State(annotation, default_factory=factory)

        @readonly
        async def show(self) -> str:
            return repr(self.data.value)

    async with Cluster("office", kinds=[Profile]) as cluster:
        await cluster.grain(Profile, "ada").show()

        assert await cluster.find(Profile).count() == count


async def test_a_generated_field_that_a_stored_value_lacks_is_generated_once(redis_url):
    @dataclass
    class WithId(Settings):
        id: UUID = field(default_factory=uuid4)

    name, seen = uuid4().hex, []
    for cls in (Settings, WithId, WithId):

        class Profile(Grain, transactional=True):
            data = State(cls, default_factory=cls)

            async def darken(self) -> None:
                self.data.value.theme = "dark"

            @readonly
            async def show(self) -> str:
                return repr(self.data.value)

        async with Cluster(name, kinds=[Profile], redis=redis_url) as cluster:
            if cls is Settings:
                await cluster.grain(Profile, "ada").darken()
            seen.append(await cluster.grain(Profile, "ada").show())

    assert seen[1] == seen[2]
    assert "dark" in seen[2]
