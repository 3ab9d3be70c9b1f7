"""Operators read the state of stuck and inactive grains, if the member allows it."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field, replace
from typing import Annotated

import pydantic
import pytest
from typing_extensions import TypedDict

from dbgrains import ClusterConfig, Grain, State, StateList, StateMap, StorageUnavailableError
from dbgrains.management.client.explanation import explain
from dbgrains.management.client.grain_state import StateView, inspect_state
from dbgrains.management.client.inspector import Inspector
from dbgrains.testing.cluster_fixture import ClusterFixture, MemorySite, cluster_of
from tests.support.waiting import until


@dataclass
class Booking:
    name: str
    card: str = field(default="", repr=False)


class Hall(Grain, transactional=False):
    sold = State(int, default=0)
    best = State(Booking)
    seats = StateMap(int, Booking)
    news = StateList(str, maxlen=60)

    async def book(self, seats: list[int]) -> None:
        await self.seats.put_many({seat: Booking("<b>Ada</b>", "4111") for seat in seats})
        await self.sold.save(self.sold.value + len(seats))
        await self.best.save(Booking("Eve"))
        await self.news.extend([f"seat {seat} is taken" for seat in seats])

    async def hang(self) -> None:
        self.sold.value = -1
        await asyncio.Event().wait()

    async def end(self) -> None:
        self.context.deactivate()


class Door(Grain):
    async def knock(self) -> None:
        """Do nothing."""


@pytest.fixture
async def fixture() -> AsyncIterator[ClusterFixture]:
    async with cluster_of(2, kinds=[Hall, Door], client=True) as fixture:
        yield fixture


async def state_of(fixture: ClusterFixture, name: str = "hall/main") -> StateView:
    """The grain's state as an operator sees it."""
    inspector = Inspector(fixture.client, timeout_s=10.0)
    return await inspect_state(inspector, (await explain(inspector, *name.split("/"))).grains[0])


@pytest.mark.slow
async def test_stuck_grain_is_read_from_memory(fixture: ClusterFixture):
    hall = fixture.client.grain(Hall, "main", timeout=60)
    await hall.book(list(range(70)))
    hanging = asyncio.create_task(hall.hang())
    owner = fixture.owner_of("main", "hall").member_id

    await until(lambda: shows(fixture, "sold", -1))
    found = await state_of(fixture)
    hanging.cancel()

    sold, best, seats, news = found.states
    assert found.source.startswith(f"Read from the memory of {owner}, with unsaved changes")
    assert (sold.name, sold.value, sold.note) == ("sold", -1, "")
    assert best.value == {"name": "Eve", "card": "(not shown)"}
    assert (len(seats.value), seats.note) == (50, "The first 50 entries of more.")
    assert seats.value["0"] == {"name": "<b>Ada</b>", "card": "(not shown)"}
    assert (len(news.value), news.value[-1], news.note) == (50, "seat 69 is taken", "The last 50 items of more.")


async def shows(fixture: ClusterFixture, name: str, value: object) -> bool:
    return (name, value) in [(row.name, row.value) for row in (await state_of(fixture)).states]


async def test_inactive_grain_is_read_without_activation(fixture: ClusterFixture):
    hall = fixture.client.grain(Hall, "main")
    await hall.book([7])
    await hall.end()
    await until(lambda: not fixture.owners_of("main", "hall"))

    found, nobody = await state_of(fixture), await state_of(fixture, "hall/other")

    assert found.source == "Read from storage: the grain is not active."
    assert [row.value for row in found.states] == [
        1,
        {"name": "Eve", "card": "(not shown)"},
        {"7": {"name": "<b>Ada</b>", "card": "(not shown)"}},
        ["seat 7 is taken"],
    ]
    assert [(row.value, row.note) for row in nobody.states] == [
        (0, "Nothing is stored: this is the default."),
        (None, "Nothing is stored: this is the default."),
        ({}, ""),
        ([], ""),
    ]
    assert not fixture.owners_of("main", "hall") + fixture.owners_of("other", "hall")


class Login(TypedDict):
    user: str
    token: Annotated[str, pydantic.Field(repr=False)]


class Staff(pydantic.BaseModel):
    login: Login


class Office(Grain, transactional=False):
    login = State(Login)
    staff = StateList(Staff, maxlen=9)

    async def hire(self) -> None:
        login = Login(user="ada", token="hunter2")
        await self.login.save(login)
        await self.staff.append(Staff(login=login))


async def test_secret_field_of_a_typed_dict_is_hidden():
    async with cluster_of(1, kinds=[Office], client=True) as fixture:
        await fixture.client.grain(Office, "main").hire()
        found = await state_of(fixture, "office/main")

    login = {"user": "ada", "token": "(not shown)"}
    assert [row.value for row in found.states] == [login, [{"login": login}]]


@pytest.mark.short_lease
async def test_rejection_has_no_fallback_member():
    silent = replace(ClusterConfig.for_tests(), operator_states=False)
    async with cluster_of(1, kinds=[Door], client=True) as fixture:
        member = await fixture.add_member(kinds=[Hall], config=silent)
        await fixture.agreed()
        await fixture.client.grain(Hall, "main").book([1])
        await fixture.add_member(kinds=[Hall])
        await fixture.agreed()

        found = await state_of(fixture)

    assert found == StateView(f"member {member.member_id} shows no states: ClusterConfig.operator_states is off.")


async def test_stateless_class_reports_no_state(fixture: ClusterFixture):
    await fixture.client.grain(Door, "front").knock()

    assert await state_of(fixture, "door/front") == StateView("Its class declares no state.")


async def test_unreadable_field_hides_no_others():
    async def fail_scans(verb):
        if verb == "scan":
            raise StorageUnavailableError("no connection")

    site = MemorySite()
    async with cluster_of(1, kinds=[Hall], client=True, site=site) as fixture:
        await fixture.client.grain(Hall, "main").book([7])
        site.database.on_request = fail_scans

        sold, _, seats, _ = (await state_of(fixture)).states

    assert seats.note == "It cannot be read: no connection"
    assert sold.value == 1
