"""The dashboard's Jobs page and the command that it offers, against a member on a real Redis."""

import asyncio
import json
import shlex

import httpx
import pytest

from dbgrains import Cluster, Grain, NonRetryableError
from dbgrains.asgi import dashboard
from dbgrains.management.client.reminders import read_reminders
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support import commands
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]


class Mailer(Grain):
    async def send(self) -> None:
        raise NonRetryableError("no such address")

    async def hang(self) -> None:
        await asyncio.Event().wait()


def browser(cluster):
    app = dashboard(cluster, login=lambda _: "ada", timeout_s=60)
    return httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://127.0.0.1/api/")


async def test_offered_command_retries_the_filtered_list():
    odd = "--O'Neil; $(echo x)"
    async with (
        EmbeddedRedis() as redis,
        Cluster("shop", kinds=[Mailer], redis=redis.url) as cluster,
        browser(cluster) as api,
    ):
        for identity in (odd, "ada"):
            await cluster.outbox.call(cluster.grain(Mailer, identity).send)

        async def have_failed():
            return len(await read_reminders(cluster, "", 0, failed=True)) == 2

        await until(have_failed, timeout=60)
        page = (await api.get("reminders", params={"find": odd.lower()})).json()
        _, *arguments = shlex.split(page["retry_command"])

        code, output, errors = await commands.run(*arguments, "--redis", redis.url, "--json")

        assert code == 0, errors
        assert [row["identity"] for row in json.loads(output)] == [row["identity"] for row in page["failed"]] == [odd]
        assert (await api.get("reminders", params={"find": "\x03"})).json()["retry_command"] == ""


async def test_attempt_that_times_out_counts_as_an_error():
    async with Cluster("shop", kinds=[Mailer]) as cluster, browser(cluster) as api:

        async def measured():
            return [row for row in (await api.get("activity")).json()["methods"] if row["method"] == "hang"]

        await measured()  # starts the sampling
        await cluster.outbox.options(timeout=0.1, attempts=1).call(cluster.grain(Mailer, "ada").hang)
        await until(measured, timeout=60)

        [row] = await measured()

    assert row["errors_per_s"] == row["calls_per_s"] > 0
