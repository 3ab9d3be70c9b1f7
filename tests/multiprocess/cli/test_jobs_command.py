"""`dbgrains jobs` lists and changes jobs, and leaves reminders unchanged."""

import asyncio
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


class Endpoint(Grain):
    is_up: asyncio.Event

    async def deliver(self) -> None:
        await Endpoint.is_up.wait()


async def test_jobs_shows_groups_and_their_backlog():
    Endpoint.is_up, name = asyncio.Event(), "[red]acme\u202e"
    async with (
        EmbeddedRedis(skip_quarantine=True) as redis,
        Cluster("shop", kinds=[Endpoint], redis=redis.url) as cluster,
    ):
        jobs = ("jobs", "--redis", redis.url, "--cluster", "shop", "--timeout", "30", "--limit", "1")
        for _ in range(4):
            await cluster.outbox.options(group=name, urgent=True).call(cluster.grain(Endpoint, "a").deliver)

        async def shows_backlog():
            return "Backlog: 3" in (await run(*jobs))[1]

        await until(shows_backlog, 60)
        entries, _, backlog = (await run(*jobs))[1].partition("Backlog")
        [row] = json.loads((await run(*jobs, "--json"))[1])
        Endpoint.is_up.set()

    assert "urgent" in entries
    assert "[red]acme" in entries
    assert backlog.splitlines()[4].split()[1:4:2] == [r"[red]acme\u202e", "3"]
    assert (row["group"], row["urgent"]) == (name, True)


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


async def test_limit_and_id_select_the_jobs_to_remove():
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        jobs = ("jobs", "--redis", redis.url, "--cluster", "shop", "--timeout", "30")
        async with Cluster("shop", kinds=[Mailer], redis=redis.url) as cluster:
            send = cluster.grain(Mailer, "ada/home").send
            ids = [await cluster.outbox.options(key=key).call(send) for key in (None, "receipt", None, None)]

            async def failed():
                return [job for job in ids if await cluster.outbox.status(job) == "failed"]

            async def all_have_failed():
                return await failed() == ids

            await until(all_have_failed, 60)

            assert "There are more" in (await run(*jobs, "--limit", "3"))[1]
            for job in ids[:2]:
                assert (await run(*jobs, "--retry", job))[0] == 0
            await until(all_have_failed, 60)
            for job in ids[:2]:
                await run(*jobs, "--give-up", job)
            assert await failed() == ids[2:]
            await run(*jobs, "--give-up-failed", "--limit", "1")
            assert len(await failed()) == 1
            assert "There are more" not in (await run(*jobs, "--limit", "1"))[1]

        assert "no member of cluster 'shop' is running" in (await run(*jobs))[2]
