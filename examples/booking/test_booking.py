"""The booking service: holds, payments, expiry and member failures."""

import asyncio
from collections.abc import AsyncIterator
from datetime import timedelta
from typing import Any, NoReturn

import anyio
import booking
import pytest
from booking import Concert, SeatChanged
from fastapi.testclient import TestClient
from uvicorn.middleware.proxy_headers import ProxyHeadersMiddleware

from dbgrains import Cluster, GrainError, MemorySubscriberStore, Reminders, StorageUnavailableError, Topics
from dbgrains.testing import cluster_of, until


@pytest.fixture(autouse=True)
def in_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep the tests out of the databases that the shell's variables name."""
    monkeypatch.delenv("DBGRAINS_REDIS", raising=False)
    monkeypatch.delenv("DBGRAINS_POSTGRES", raising=False)


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with booking.new_cluster() as cluster:
        yield cluster


async def test_contested_seat_is_sold_once(cluster: Cluster) -> None:
    concert = cluster.grain(Concert, "jazz")

    async def buy(number: int) -> str:
        try:
            await concert.hold("A1", f"buyer {number}")
        except GrainError as error:
            return error.code
        return "held"

    results = await asyncio.gather(*(buy(number) for number in range(100)))

    assert (results.count("held"), results.count("taken")) == (1, 99)


async def test_unpaid_hold_expires(cluster: Cluster) -> None:
    concert = cluster.grain(Concert, "jazz")
    for seat in ("A1", "A2"):
        await concert.hold(seat, "Ada")
    await concert.pay("A2", "Ada")

    await cluster.pass_time(timedelta(minutes=14))
    assert (await concert.seats())["A1"] == "held"
    await cluster.pass_time(timedelta(minutes=2))

    seats = await concert.seats()
    assert (seats["A1"], seats["A2"]) == ("free", "sold")


def test_errors_map_to_http_statuses() -> None:
    with TestClient(booking.app) as client:

        def post(path: str, buyer: str) -> tuple[int, Any]:
            answer = client.post(f"/concerts/jazz/seats/{path}", params={"buyer": buyer})
            return answer.status_code, answer.json()

        assert post("B1", "Ada")[0] == 200
        assert post("B1", "Ada")[0] == 200  # asked again
        assert post("B1", "Bob") == (409, {"error": "B1 is taken", "code": "taken"})
        assert post("B1/payment", "Bob")[0] == 409
        assert post("Z99", "Ada")[0] == 422
        assert post("B1/payment", "Ada")[0] == 200


def test_holds_are_limited_per_visitor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BOOKING_HELD_MAX", "2")
    behind_proxy = ProxyHeadersMiddleware(booking.app, trusted_hosts="*")  # as `uvicorn --proxy-headers` does it
    with TestClient(behind_proxy) as client:

        def post(path: str, buyer: str, address: str) -> int:
            url, headers = f"/concerts/jazz/seats/{path}", {"X-Forwarded-For": address}
            return client.post(url, params={"buyer": buyer}, headers=headers).status_code

        held = [post(f"A{number}", f"buyer {number}", f"2001:db8::{number}") for number in (1, 2, 3)]
        elsewhere = post("A3", "Bob", "2001:db8:0:1::1")
        paid = post("A1/payment", "buyer 1", "2001:db8::1")

        assert held == [200, 200, 429]
        assert elsewhere == 200
        assert paid == 200
        assert post("A4", "buyer 4", "2001:db8::4") == 200


def test_cross_origin_hold_is_rejected() -> None:
    with TestClient(booking.app) as client:

        def hold(site: str) -> int:
            headers = {"Sec-Fetch-Site": site, "Content-Type": "text/plain"}
            return client.post("/concerts/jazz/seats/A1", params={"buyer": "Ada"}, headers=headers).status_code

        assert [hold(site) for site in ("cross-site", "same-site", "same-origin")] == [403, 403, 200]


def test_unknown_concert_is_not_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("BOOKING_CONCERTS", "jazz,opera")
    with TestClient(booking.app) as client:
        found = [client.get(f"/concerts/{path}").status_code for path in ("opera", "rock", "rock/events")]
        found.append(client.post("/concerts/rock/seats/A1", params={"buyer": "Ada"}).status_code)

    assert found == [200, 404, 404, 404]


def test_hold_requires_buyer_name() -> None:
    with TestClient(booking.app) as client:
        assert client.post("/concerts/jazz/seats/A1", params={"buyer": ""}).status_code == 422


async def test_hold_survives_failed_notification() -> None:
    class StoreThatIsAway(MemorySubscriberStore):
        async def open(self, topic: str) -> NoReturn:
            raise StorageUnavailableError(f"no subscribers of {topic}: the store is away")

    topics = Topics(StoreThatIsAway())
    async with Cluster("booking", kinds=[Concert], messages=[SeatChanged], extensions=[topics]) as cluster:
        concert = cluster.grain(Concert, "jazz")

        await concert.hold("A1", "Ada")

        assert (await concert.seats())["A1"] == "held"


async def test_buyers_are_served_through_crash() -> None:
    async with cluster_of(
        3, kinds=[Concert], messages=[SeatChanged], client=True, topics=True, extensions=lambda: [Reminders()]
    ) as cluster:
        concert = cluster.client.grain(Concert, "jazz")
        await concert.hold("A1", "Ada")

        buying = [asyncio.create_task(concert.hold(seat, "Ada")) for seat in booking.SEATS]
        await buying[3]
        await cluster.kill(cluster.owner_of("jazz", "concert"))
        await asyncio.gather(*buying)

        assert set((await concert.seats()).values()) == {"held"}


async def test_no_double_booking_during_shutdown() -> None:
    async with cluster_of(
        2, kinds=[Concert], messages=[SeatChanged], client=True, topics=True, extensions=lambda: [Reminders()]
    ) as cluster:
        concert = cluster.client.grain(Concert, "jazz")

        async def buy(seat: str, buyer: str) -> str:
            try:
                await concert.hold(seat, buyer)
            except GrainError as error:
                return error.code
            return "held"

        buying = [asyncio.create_task(buy(seat, buyer)) for seat in booking.SEATS[:20] for buyer in ("Ada", "Bob")]
        await buying[3]
        await cluster.leave(cluster.owner_of("jazz", "concert"))
        results = await asyncio.gather(*buying)

    assert (results.count("held"), results.count("taken")) == (20, 20)


async def test_closed_page_gets_no_updates(cluster: Cluster) -> None:
    async def has_open_pages(count: int) -> bool:
        published = await cluster.publisher().publish(booking.topic_of("jazz"), booking.SeatChanged(booking.SEATS[0]))
        return published.subscribers == count

    with anyio.CancelScope() as closed:  # as the server does it: each further `await` is cancelled, too
        async for _ in booking._events(cluster, cluster.grain(Concert, "jazz")):
            assert await has_open_pages(1)
            closed.cancel()

    await until(lambda: has_open_pages(0))
