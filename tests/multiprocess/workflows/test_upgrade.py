"""Runs that members of the previous release have started finish correctly during and after a rolling upgrade."""

import asyncio
from contextlib import AsyncExitStack, suppress
from datetime import date
from decimal import Decimal

import pytest

from dbgrains import GrainError, __version__
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.multiprocess.workflows import travel_member
from tests.multiprocess.workflows.travel_member import Leg, Trip, agency
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(300)]

LEGS = [Leg(city=city, day=date(2030, 5, 1), price=Decimal("99.90")) for city in ("Oslo", "Rome")]
HELD = ["hold Oslo", "hold Rome"]
FREED = ["free Oslo", "free Rome"]

DEPLOYMENTS = [
    (PREVIOUS, PREVIOUS),
    (PREVIOUS, __version__),
    (PREVIOUS, PREVIOUS),  # the canary is rolled back, so old members replay its entries
    (PREVIOUS, __version__),
    (__version__, __version__),
]


async def wait_for_effects(trip, effects):
    async def noted():
        return sorted(await trip.noted()) == sorted(effects)

    await until(noted, timeout=60)


# Each scenario gets the releases of the next deployment from `yield`.


async def booked(trip, releases):
    run = await trip.book.start(LEGS)
    await wait_for_effects(trip, HELD)
    await run.signal("coupon", "too late")
    yield
    await trip.hold.options(key="Oslo").run.signal("ticket", "first")
    await wait_for_effects(trip, [*HELD, "first", "free Oslo"])
    last_releases = yield
    await trip.hold.options(key="Rome").run.signal("ticket", "second")

    quotes, (first, last) = await run.result()
    assert quotes == LEGS
    assert first in releases
    assert last in last_releases
    assert (await trip.noted())[2:] == ["first", "free Oslo", "second", "free Rome"]


async def cancelled(trip, _, *, at_once=False):
    run = await trip.book.start(LEGS)
    await wait_for_effects(trip, HELD)
    if not at_once:
        yield
    assert await run.cancel()
    await wait_for_effects(trip, [*HELD, *FREED, "refund"])
    yield
    await run.signal("apology", "voucher")

    with pytest.raises(GrainError, match="was cancelled"):
        await run.result()
    assert (await trip.noted())[4:] == ["refund", "voucher"]


def cancelled_at_once(trip, releases):
    return cancelled(trip, releases, at_once=True)


async def tracked(trip, _):
    async def has_polled_again():
        return len(await trip.noted()) > polls + 1

    run = await trip.track.start()
    for _ in range(2):
        releases = yield
        polls = len(await trip.noted())
        await until(has_polled_again, timeout=60)
    await run.signal("landed", True)

    polled = await run.result()
    assert polled == await trip.noted()
    assert polled[-1] in releases


async def renewed(client):
    async def has_child_expired():
        return await client.runs(Trip.price).count() == 0

    trip = client.grain(Trip, "renewed")
    run = await trip.renew.options(key="current").start()
    await wait_for_effects(trip, ["asked"])
    while PREVIOUS in (yield):
        pass
    await trip.price.options(key="current").run.signal("price", "cheap")
    await until(has_child_expired, timeout=60)
    await run.signal("read", True)

    assert await run.result() == "cheap"


async def retried(client):
    trip = client.grain(Trip, "retried")
    run = await trip.insure.start(PREVIOUS)
    with pytest.raises(GrainError, match="insurer is down"):
        await run.result()
    while PREVIOUS in (yield):
        pass

    assert await run.retry(failed=True)
    assert (await run.result(), await trip.noted()) == ("insured", ["paid"])


async def advance(scenario, releases):
    with suppress(StopAsyncIteration):
        await scenario.asend(releases)


@pytest.mark.parametrize("database", DATABASES)
async def test_runs_finish_through_rolling_upgrade(database, tmp_path):
    environments = {PREVIOUS: environment_of(unpack(PREVIOUS, tmp_path)), __version__: None}
    async with AsyncExitStack() as stack:
        url = stack.enter_context(server_url(database))

        async def start(release):
            member = await MemberProcess.start(
                travel_member.__name__, database, url, environment=environments[release], ready_timeout_s=120
            )
            await stack.enter_async_context(member)
            assert member.announcement["release"] == release
            return member

        members = [await start(release) for release in DEPLOYMENTS[0]]
        client = await stack.enter_async_context(agency(database, url, client=True))
        scenarios = [renewed(client), retried(client)]
        await asyncio.gather(*map(anext, scenarios))

        for stage, releases in enumerate(DEPLOYMENTS):
            for index, release in enumerate(releases):
                if members[index].announcement["release"] != release:
                    assert await members[index].terminate() == 0
                    members[index] = await start(release)
            await asyncio.gather(*(advance(scenario, releases) for scenario in scenarios))
            added = [
                scenario(client.grain(Trip, f"{scenario.__name__}-{stage}-{number}"), releases)
                for scenario in (booked, cancelled, cancelled_at_once, tracked)
                for number in range(2 if PREVIOUS in releases else 0)
            ]
            await asyncio.gather(*map(anext, added))
            scenarios += added
        await asyncio.gather(*(advance(scenario, DEPLOYMENTS[-1]) for scenario in scenarios))

        assert [scenario for scenario in scenarios if scenario.ag_frame is not None] == []
