"""Declared states as a user writes them, for mypy and pyright. It is checked, never run."""

import datetime
from dataclasses import dataclass
from typing import Any, assert_type

from dbgrains import (
    Cluster,
    Grain,
    Page,
    PostgresStateStore,
    SavedList,
    SavedMap,
    SavedValue,
    Search,
    SingleNodeIdentityLookup,
    State,
    StateIndex,
    StateList,
    StateMap,
    SyncCluster,
    ValuePage,
    group_commit,
    transaction,
)
from dbgrains.state.search.index import Condition


@dataclass
class Seat:
    """A value."""

    name: str


class Hall(Grain, transactional=False):
    """Each way to declare a state."""

    sold = State(int, default=0)
    names = State(list[str], default_factory=list)
    first = State(Seat)
    most: State[int | str] = State(default="none")
    least: State[int | None] = State()
    limit = State(int | str, default="none")
    last = State(Seat | None, default=None)
    best = State(int | None)
    tags = State(list[str] | None, default_factory=list)
    holds = StateMap(str, Seat | None)
    posts = StateList(str | Seat, maxlen=10)
    seats = StateMap(str, Seat)
    rows = StateMap(str, list[str])
    days: StateMap[datetime.date, int | None] = StateMap()
    news = StateList(str, maxlen=200)
    mixed: StateList[str | Seat] = StateList(maxlen=10, name="news_2", version=2, upgrade=str.strip)

    async def book(self) -> int:
        """A method."""
        assert_type(self.sold, SavedValue[int])
        assert_type(self.sold.value, int)
        assert_type(self.names.value, list[str])
        assert_type(self.first.value, Seat | None)
        assert_type(self.most.value, int | str)
        assert_type(self.least.value, int | None)
        assert_type(self.limit.value, int | str)
        assert_type(self.last.value, Seat | None)
        assert_type(self.best.value, int | None)
        assert_type(self.tags.value, list[str] | None)
        assert_type(self.holds, SavedMap[str, Seat | None])
        assert_type(self.posts, SavedList[str | Seat])
        assert_type(self.seats, SavedMap[str, Seat])
        assert_type(await self.seats.get("A1"), Seat | None)
        assert_type(await self.seats.get("A1", Seat("nobody")), Seat)
        row = await self.rows.get("A", [])  # as with a dict, the type of the default follows from that of the values
        assert_type(row, list[str])
        assert_type(await self.seats.get("A1", "nobody"), Seat | str)
        assert_type(await self.days.get_many([datetime.date(2026, 1, 1)]), dict[datetime.date, int | None])
        assert_type(self.news, SavedList[str])
        assert_type(self.news[0], str)
        assert_type(self.mixed[1:], list[str | Seat])
        async for key, seat in self.seats.items("A", until="B"):
            assert_type((key, seat), tuple[str, Seat])
        async with transaction(self) as step:
            assert_type(await step.connection(), Any)
            await self.first.save(None)
            await self.most.save(5)
        async with transaction(self) as tx:
            assert_type(await tx.connection(), Any)
        assert_type(await self.sell(2), int)
        await self.sold.save("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
        return self.sold.value

    @transaction
    async def sell(self, count: int) -> int:
        self.sold.value += count
        return self.sold.value


cluster = Cluster(
    name="shop",
    lookup=SingleNodeIdentityLookup(),
    kinds=[Hall],
    extensions=[PostgresStateStore("postgresql://localhost/shop", max_inactive_connection_lifetime=60)],
)


class Order(Grain, listed=True, transactional=False):
    """Is found by what it has saved."""

    status = State(str, default="new", index=True)
    due: State[datetime.date | None] = State(index=True)


async def find(cluster: Cluster) -> None:
    """Conditions are no truth values."""
    assert_type(Order.status == "open", Condition)
    assert_type(Order.due < datetime.date(2026, 1, 1), Condition)
    async for order in cluster.find(Order, Order.status.startswith("o"), limit=5):
        assert_type(order, Order)
    assert_type(cluster.find(Order, descending=True), Search[Order])
    assert_type(await cluster.find(Order).page(20), Page[Order])
    assert_type(await cluster.find(Order).count(), int)
    _ = Order.status < 5  # type: ignore[operator]  # pyright: ignore[reportOperatorIssue]


@dataclass
class TicketData:
    """Has the indexed fields."""

    tenant: str


class Ticket(Grain, transactional=True):
    """Is listed with its values."""

    data = State(TicketData)
    views = State(int, default=0)
    inbox = StateIndex(data, "tenant")


async def list_page(cluster: Cluster, blocking: SyncCluster) -> None:
    """A page knows the type of its values."""
    found = cluster.find(Ticket, Ticket.inbox.where(tenant="acme"))
    assert_type(await found.page(50, values=Ticket.data), ValuePage[Ticket, TicketData])
    assert_type((await found.page(50, values=Ticket.views)).values, list[int])
    assert_type(blocking.find(Ticket, Ticket.inbox.where()).page(50, values=Ticket.data).values, list[TicketData])


class Usher(Hall):
    """May rename the parameter of `on_receive`, but not forget `.value`."""

    async def on_receive(self, seat: Seat) -> None:
        await super().on_receive(message=seat)
        self.names.append(seat.name)  # type: ignore[attr-defined]  # pyright: ignore[reportAttributeAccessIssue]
        _ = self.sold + 1  # type: ignore[operator]  # pyright: ignore[reportOperatorIssue]


class Till(Grain, transactional=True, kind="register"):
    """Its methods keep their signatures."""

    total = State(int, default=0)

    @group_commit
    async def sell(self, cents: int) -> int:
        self.total.value += cents
        return self.total.value


async def sell(cluster: Cluster) -> None:
    till = cluster.grain(Till, "front")
    assert_type(await till.sell(5), int)
    await till.sell("5")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]


class Purse(Grain, transactional=True):
    paid_at = State(datetime.datetime)

    @transaction(across=True)
    async def pay(self, to: Purse, amount: int) -> bool:
        self.paid_at.value = self.context.now()
        return amount > 0


async def pay_across(purse: Purse) -> None:
    assert_type(await purse.pay(purse, 1), bool)
    await purse.pay(purse, "1")  # type: ignore[arg-type]  # pyright: ignore[reportArgumentType]
