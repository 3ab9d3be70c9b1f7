"""StateIndex and `page(values=...)`, in memory. `tests/conformance/state/test_state_index.py` has the real stores."""

from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from typing import Any, TypedDict
from uuid import UUID, uuid4

import pytest
from pydantic import AliasChoices, AwareDatetime, BaseModel, Field, SecretStr, field_validator
from structlog.testing import capture_logs

from dbgrains import (
    Cluster,
    ClusterStateError,
    ConfigError,
    Grain,
    GrainError,
    Page,
    State,
    StateIndex,
    StateMap,
    StorageCorruptError,
    SyncCluster,
    readonly,
)
from dbgrains.interfaces import full_state_store
from dbgrains.state.declaration import indexes_of
from dbgrains.state.memory import MemoryStateStore
from tests.support.migration import grain_with, inside
from tests.support.waiting import until


@dataclass
class Customer:
    country: str
    note: str = field(default="", repr=False)


class Data(BaseModel):
    tenant: str
    status: str = "open"
    due: date | None = None
    customer: Customer | None = None
    tags: list[str] = []
    token: SecretStr | None = None
    pin: str = Field("", repr=False)

    @field_validator("status")
    @classmethod
    def lower(cls, status):
        return status.lower()


class Ticket(Grain, transactional=True, listed=True):
    data = State(Data)
    views = State(int, default=0, index=True)
    notes = StateMap(str, str)
    inbox = StateIndex(data, "tenant", "status", "due")
    by_country = StateIndex(data, "customer.country", "tenant")

    async def put(self, data: Data) -> None:
        self.data.value = data

    async def set_status(self, status: str) -> None:
        self.data.value.status = status

    async def view(self) -> None:
        self.views.value += 1

    @readonly
    async def statuses_of_tenant(self) -> list[str]:
        found = self.context.cluster.find(Ticket, Ticket.inbox.where(tenant=self.data.value.tenant))
        return [one.status for one in (await found.page(9, values=Ticket.data)).values]


def day(number):
    return date(2030, 5, number)


TICKETS = {
    "late": Data(tenant="acme", due=day(9)),
    "none": Data(tenant="acme"),
    "soon": Data(tenant="acme", due=day(1), customer=Customer("NZ")),
    "done": Data(tenant="acme", status="closed", due=day(5)),
    "other": Data(tenant="acme\x00\x01\x01open", due=day(2), customer=Customer("NZ")),
}


@pytest.fixture
async def cluster():
    async with Cluster("desk", kinds=[Ticket]) as cluster:
        for identity, data in TICKETS.items():
            await cluster.grain(Ticket, identity).put(data)
        yield cluster


async def names(cluster, condition, cls=Ticket, **options):
    return [one.cluster_identity.identity async for one in cluster.find(cls, condition, **options)]


@pytest.mark.parametrize(
    ("conditions", "expected"),
    [
        ({"tenant": "acme", "status": "open"}, ["soon", "late", "none"]),
        ({"status": "open", "tenant": "acme", "due": None}, ["none"]),
        ({"tenant": "acme"}, ["done", "soon", "late", "none"]),
        ({"tenant": "acme", "status": "open", "due__gt": day(1)}, ["late"]),
        ({"tenant": "acme", "status": "open", "due__gte": day(1), "due__lt": day(9)}, ["soon"]),
        ({"tenant": "acme", "status__startswith": "cl"}, ["done"]),
        ({"tenant": "acm"}, []),
        ({}, ["done", "soon", "late", "none", "other"]),
    ],
)
async def test_first_fields_select_and_the_rest_sort(cluster, conditions, expected):
    condition = Ticket.inbox.where(**conditions)

    assert await names(cluster, condition) == expected
    assert await names(cluster, condition, descending=True) == expected[::-1]
    assert await cluster.find(Ticket, condition).count() == len(expected)


async def test_nested_field_is_none_without_its_parent(cluster):
    assert await names(cluster, Ticket.by_country.where(customer__country="NZ")) == ["soon", "other"]
    assert await names(cluster, Ticket.by_country.where(customer__country=None)) == ["done", "late", "none"]


async def test_mutation_is_indexed_as_it_loads(cluster):
    await cluster.grain(Ticket, "late").set_status("CLOSED")

    assert await names(cluster, Ticket.inbox.where(tenant="acme", status="closed")) == ["done", "late"]


async def test_write_behind_and_clear_maintain_the_index():
    data = State(Data)
    cls = grain_with(options={"transactional": False}, data=data, inbox=StateIndex(data, "status"))

    def close_later(grain):
        grain.data.value.status = "closed"
        grain.data.save_later(within=0.01)

    async with Cluster("desk", kinds=[cls]) as cluster:
        await inside(cluster, cls, "a", lambda grain: grain.data.save(Data(tenant="acme")))
        await inside(cluster, cls, "a", close_later)
        assert await until(lambda: names(cluster, cls.inbox.where(status="closed"), cls)) == ["a"]

        await inside(cluster, cls, "a", lambda grain: grain.data.clear())
        assert await names(cluster, cls.inbox.where(), cls) == []


async def test_page_has_values_and_cursors(cluster):
    found = cluster.find(Ticket, Ticket.inbox.where(tenant="acme", status="open"))

    first = await found.page(2, values=Ticket.data)
    second = await found.page(2, after=first.next, values=Ticket.data)

    assert isinstance(first, Page)
    assert (first.items, first.next) == ((await found.page(2)).items, (await found.page(2)).next)
    assert [*first.values, *second.values] == [TICKETS[name] for name in ("soon", "late", "none")]
    assert second.next is None
    assert type(await found.page(2)) is Page


async def test_any_search_can_bring_any_state(cluster):
    await cluster.grain(Ticket, "soon").view()

    assert (await cluster.find(Ticket, Ticket.views > 0).page(9, values=Ticket.data)).values == [TICKETS["soon"]]
    assert (await cluster.find(Ticket).page(9, values=Ticket.views)).values == [0, 0, 0, 0, 1]
    assert await cluster.grain(Ticket, "soon").statuses_of_tenant() == ["closed", "open", "open", "open"]
    with pytest.raises(TypeError, match=r"values is Ticket\.notes; expected a State"):
        await cluster.find(Ticket).page(9, values=Ticket.notes)


async def test_row_that_no_longer_matches_is_omitted(cluster, monkeypatch):
    look_at_each = full_state_store.look_at_each

    async def after_two_changes(*arguments):
        await cluster.grain(Ticket, "soon").set_status("closed")
        await cluster.grain(Ticket, "late").put(Data(tenant="rival"))
        return await look_at_each(*arguments)

    monkeypatch.setattr(full_state_store, "look_at_each", after_two_changes)
    page = await cluster.find(Ticket, Ticket.inbox.where(tenant="acme", status="open")).page(9, values=Ticket.data)

    assert (page.items, page.values) == ([cluster.grain(Ticket, "none")], [TICKETS["none"]])


def test_sync_cluster_has_values():
    with SyncCluster("desk", kinds=[Ticket]) as cluster:
        cluster.grain(Ticket, "soon").put(TICKETS["soon"])

        page = cluster.find(Ticket, Ticket.inbox.where(tenant="acme")).page(9, values=Ticket.data)

        assert (page.values, page.items[0].statuses_of_tenant()) == ([TICKETS["soon"]], ["open"])


@pytest.mark.parametrize(
    ("conditions", "message"),
    [
        ({"status": "open"}, r'no value for \'tenant\'.*needs StateIndex\(data, "status", "due"\)'),
        ({"tenant": "a", "due__lt": day(1)}, r'no value for \'status\'.*needs StateIndex\(data, "tenant", "due"\)'),
        ({"tenant": "a", "customer__country": "b"}, r'needs StateIndex\(data, "tenant", "customer.country", "status"'),
        ({"tennant": "a"}, "did you mean 'tenant'"),
        ({"tenant__in": ["a"]}, "The suffixes of a range are __lt"),
        ({"tenant__gt": "a", "status__lt": "b"}, "only one field can take a range"),
        ({"tenant": 7}, "field tenant: got int; expected str"),
        ({"tenant": "a", "status": "b", "due__lt": None}, "omit that condition"),
    ],
)
def test_unsupported_search_says_what_it_needs(conditions, message):
    with pytest.raises(TypeError, match=message):
        Ticket.inbox.where(**conditions)


@pytest.mark.parametrize(
    ("annotation", "path", "message"),
    [
        (Data, "tennant", "Data has no field 'tennant'; did you mean 'tenant'"),
        (Data, "customer.city", "Customer has no field 'city'"),
        (Data, "tags", "has no order"),
        (Data, "customer", "has no order"),
        (Data, "token", "cursors would reveal it"),
        (Data, "pin", "cursors would reveal it"),
        (Data, "customer.note", "cursors would reveal it"),
        (dict[str, Any], "tenant", "expected a dataclass or a model"),
    ],
)
def test_bad_field_fails_when_the_class_is_defined(annotation, path, message):
    data = State(annotation)

    with pytest.raises(ConfigError, match=f"Account.inbox: .*{message}"):
        grain_with(data=data, inbox=StateIndex(data, path))


async def test_value_that_does_not_fit_fails_its_write(cluster):
    with pytest.raises(GrainError, match=r"Ticket\.inbox: its value has .* at most 1,024"):
        await cluster.grain(Ticket, "late").set_status("x" * 2000)

    assert await names(cluster, Ticket.inbox.where(tenant="acme", status="open")) == ["soon", "late", "none"]


class Event(BaseModel):
    at: AwareDatetime


class Row(TypedDict):
    event: Event


async def test_subclass_can_index_an_inherited_state():
    base = grain_with(row=State(Row))
    cls = type("Sub", (base,), {"by_time": StateIndex(base.row, "event.at")})
    async with Cluster("desk", kinds=[cls]) as cluster:
        await inside(cluster, cls, "a", lambda grain: grain.row.save({"event": Event(at=datetime.now(UTC))}))

        assert await names(cluster, cls.by_time.where(event__at__lte=datetime.now(UTC)), cls) == ["a"]


class Store(MemoryStateStore):
    """One store for successive releases."""

    def attach(self, cluster):
        cluster.states = self
        return ()

    async def start(self, cluster):
        pass

    async def stop(self):
        pass


def release(annotation, *paths, **options):
    data = State(annotation, **options)
    return grain_with(data=data, views=State(int, default=0), **{"inbox": StateIndex(data, *paths)} if paths else {})


async def test_build_indexes_stored_grains_and_names_those_that_do_not_fit():
    store, old, new = Store(), release(Data), release(Data, "tenant")
    async with Cluster("desk", kinds=[old], extensions=[store]) as cluster:
        for identity, tenant in {"a": "x" * 2000, "b": "acme", "c": "y" * 2000}.items():
            await inside(cluster, old, identity, lambda grain, tenant=tenant: grain.data.save(Data(tenant=tenant)))

    async with Cluster("desk", kinds=[new], extensions=[store]) as cluster:
        await inside(cluster, new, "a", lambda grain: grain.views.save(1))
        with pytest.raises(ClusterStateError, match=r"account/a cannot be indexed: .*1,024.*Nor can account/c"):
            await names(cluster, new.inbox.where(), new)
        for identity in "ac":
            await inside(cluster, new, identity, lambda grain: grain.data.save(Data(tenant="acme")))

        assert await names(cluster, new.inbox.where(tenant="acme"), new) == ["a", "b", "c"]


@dataclass
class Generated:
    id: UUID = field(default_factory=uuid4)


async def test_generated_default_is_indexed_as_it_is_stored():
    store, old = Store(), grain_with(other=State(int), views=State(int, default=0))
    new = release(Generated, "id", default_factory=Generated)
    async with Cluster("desk", kinds=[old], extensions=[store]) as cluster:
        await inside(cluster, old, "a", lambda grain: grain.views.save(1))

    async with Cluster("desk", kinds=[new], extensions=[store]) as cluster:
        assert await names(cluster, new.inbox.where(), new) == ["a"]
        await inside(cluster, new, "a", lambda grain: grain.views.save(2))
        generated = await inside(cluster, new, "a", lambda grain: grain.data.value.id)

        assert await names(cluster, new.inbox.where(id=generated), new) == ["a"]


def test_version_covers_the_state_but_no_generated_default():
    def version(name="data", **options):
        data = State(Generated, name=name, **options)
        return indexes_of(grain_with(data=data, by_id=StateIndex(data, "id"))).all_versions

    assert version(default=Generated()) == version(default=Generated())
    assert len({version(), version("draft"), version(default_factory=Generated), version(default=Generated())}) == 4


@dataclass
class Naive:
    at: datetime = field(default_factory=datetime.now)


async def test_default_that_cannot_be_indexed_is_logged():
    cls = release(Naive, "at", default_factory=Naive)
    async with Cluster("desk", kinds=[cls]) as cluster:
        with capture_logs() as logs:
            await inside(cluster, cls, "a", lambda grain: grain.views.save(1))

    assert [(one["identity"], one["index"]) for one in logs if "searches omit it" in one["event"]] == [("a", "inbox")]


@pytest.mark.parametrize(("text", "value"), [("null", None), ('"null"', "null")])
def test_typed_null_is_none_also_in_a_string(text, value):
    (typed,) = indexes_of(Ticket).conditions(Ticket, [f"customer.country={text}"])

    assert typed.entries == Ticket.by_country.where(customer__country=value).entries


class Strict(BaseModel):
    tenant: str = Field(min_length=5)


async def test_value_that_does_not_load_names_its_grain():
    store, old, new = Store(), release(Data, "tenant"), release(Strict, "tenant")
    async with Cluster("desk", kinds=[old], extensions=[store]) as cluster:
        await inside(cluster, old, "a:1", lambda grain: grain.data.save(Data(tenant="acme")))
        await names(cluster, old.inbox.where(), old)

    async with Cluster("desk", kinds=[new], extensions=[store]) as cluster:
        with pytest.raises(StorageCorruptError, match="account/a:1 does not load"):
            await cluster.find(new, new.inbox.where()).page(9, values=new.data)


def test_index_follows_the_stored_key_of_a_renamed_field():
    class Renamed(BaseModel):
        due_on: date = Field(validation_alias=AliasChoices("due", "due_on"))
        paid_on: date

    def version(model, name):
        return indexes_of(grain_with(data=(data := State(model)), inbox=StateIndex(data, name))).all_versions

    assert version(Data, "due") == version(Renamed, "due_on") != version(Renamed, "paid_on")
