"""A cluster in memory delivers a message that a real cluster could not send, and warns of it."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from dbgrains import Cluster, Grain


@dataclass(frozen=True)
class Position:
    x: float


@dataclass(frozen=True)
class Unregistered:
    pass


class Map(Grain):
    async def on_receive(self, message: object) -> object:
        return [Position(1.0)] if message == "positions" else "ok"

    async def typed(self, positions: list[Position]) -> Unregistered:
        return Unregistered()


def publish(cluster, message):
    return cluster.publisher().publish("map", message)


def request(cluster, message):
    return cluster.request("main", "map", message)


def warnings_in(caplog):
    return [record.dbgrains["help"] for record in caplog.records if record.name.startswith("dbgrains.checks.")]


@pytest.mark.parametrize("send", [publish, request])
@pytest.mark.parametrize(
    ("good", "bad", "reason"),
    [
        ([1.0], [Position(1.0)], "Position"),
        ({"price": "1"}, {"price": Decimal(1)}, "Decimal"),
        (Position(1.0), Position("east"), "matches its annotation"),
        ("text", Unregistered(), "messages=[Unregistered]"),
    ],
)
async def test_warns_once_even_after_a_good_message(send, good, bad, reason, caplog):
    async with Cluster("shop", kinds=[Map], messages=[Position]) as cluster:
        await send(cluster, good)
        assert not warnings_in(caplog)

        await send(cluster, bad)
        await send(cluster, bad)

    [warning] = warnings_in(caplog)
    assert reason in warning


async def test_warns_of_a_response(caplog):
    async with Cluster("shop", kinds=[Map], messages=[Position]) as cluster:
        assert await request(cluster, "positions") == [Position(1.0)]

    [warning] = warnings_in(caplog)
    assert "Position" in warning


@pytest.mark.parametrize("key", [None, "once"])
async def test_values_of_a_method_need_no_registration(key, caplog):
    async with Cluster("shop", kinds=[Map]) as cluster:
        for _ in range(2):
            await cluster.grain(Map, "main", idempotency_key=key).typed([Position(1.0)])

    assert not warnings_in(caplog)
