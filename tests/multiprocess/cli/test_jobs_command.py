"""`dbgrains jobs` lists and changes jobs, and leaves reminders unchanged."""

import json
from datetime import timedelta

import pytest

from dbgrains import Cluster, Grain, NonRetryableError
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.commands import run
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(180)]


class Mailer(Grain):
    async def start(self) -> None:
        await self.reminders.set("digest", self.send, after=timedelta(0), attempts=1)
        await self.outbox.call(self.send)

    async def send(self) -> None:
        raise NonRetryableError("no such address")


async def test_jobs_omits_reminders():
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Mailer], redis=redis.url) as cluster,
    ):
        where = ("--redis", redis.url, "--cluster", "shop", "--timeout", "30")

        async def methods(*command):
            _, output, _ = await run(*command, "--json", *where)
            return sorted(row["method"] for row in json.loads(output))

        async def both_have_failed():
            return await methods("reminders", "--failed") == ["mailer/ada.send", "send"]

        await cluster.grain(Mailer, "ada", timeout=30).start()
        await until(both_have_failed, 60)

        code, output, _ = await run("jobs", *where)

        assert code == 1
        assert "1 job of shop" in output
        assert await methods("jobs", "--give-up-failed") == ["mailer/ada.send"]
        assert await methods("reminders") == ["send"]
