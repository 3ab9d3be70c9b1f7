"""Statements that the first day makes about retries and errors, beyond the printed output of its examples."""

import asyncio
from http import HTTPStatus

import pytest

from dbgrains import Cluster, Grain, GrainError
from dbgrains.asgi import http_status
from dbgrains.testing import Simulation, Stage
from tests.architecture.pages import definitions
from tests.architecture.source import ROOT


def test_retry_loop_deposits_once_through_a_long_stall():
    page = definitions(ROOT / "docs/guides/retries.md")

    async def stall(sim):
        await sim.open_database()
        member = await sim.add_member("one")
        await member.process.run(page.deposit(member.cluster, "payment-1"))
        sim.primary.stall()

        async def resume():
            await sim.sleep(12)  # longer than the call's timeout
            sim.primary.resume()

        balance, _ = await asyncio.gather(member.process.run(page.deposit(member.cluster, "payment-2")), resume())
        return balance

    assert Simulation(Stage(kinds=lambda sim: [page.Account])).run(stall) == 100


@pytest.mark.parametrize(
    ("code", "status"), [("sold_out", HTTPStatus.UNPROCESSABLE_ENTITY), (None, HTTPStatus.INTERNAL_SERVER_ERROR)]
)
async def test_code_decides_the_http_status(code, status):
    class Stock(Grain):
        async def take(self) -> None:
            raise GrainError("sold out", code=code) if code else GrainError("sold out")

    async with Cluster("shop", kinds=[Stock]) as cluster:
        with pytest.raises(GrainError) as raised:
            await cluster.grain(Stock, "tea").take()

    assert http_status(raised.value) == status
