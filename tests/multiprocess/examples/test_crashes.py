"""When a process of an example is killed, grains that only publish to it keep working."""

import asyncio
import importlib
from contextlib import suppress
from pathlib import Path

import pytest

from dbgrains import ConnectionLostError
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.support.web_server import WebServer
from tests.support.waiting import until

pytestmark = [pytest.mark.multiprocess, pytest.mark.timeout(240)]

EXAMPLES = Path(__file__).parents[3] / "examples"
IDENTITIES = [f"number-{number}" for number in range(60)]


def hold(cluster, booking, identity, number):
    return cluster.grain(booking.Concert, identity, timeout=60).hold(f"A{number}", "Ada")


def say(cluster, chat, identity, number):
    return cluster.grain(chat.Room, identity, timeout=60).say("Ada", f"line {number}")


@pytest.mark.parametrize(("name", "kind", "call"), [("booking", "concert", hold), ("chat", "room", say)])
async def test_surviving_grains_respond_first(monkeypatch, name, kind, call):
    monkeypatch.setenv("DBGRAINS_PROCESS_LOCK_FOLDER", "")  # the order shows only while a lease has to expire
    monkeypatch.syspath_prepend(EXAMPLES / name)
    example = importlib.import_module(name)
    async with EmbeddedRedis() as redis:
        monkeypatch.setenv("DBGRAINS_REDIS", redis.url)
        server = WebServer(EXAMPLES / name, f"{name}:app")
        try:
            await server.listens()
            async with example.new_cluster() as cluster:
                await until(lambda: len(cluster.members) == 2, 60.0)
                await asyncio.gather(*(call(cluster, example, identity, 1) for identity in IDENTITIES))
                here = {one for one in IDENTITIES if (await cluster.get(one, kind)).address == cluster.system.address}
                answered = []

                async def call_three_times(identity):
                    for number in (2, 3, 4):
                        with suppress(*() if identity in here else (ConnectionLostError,)):
                            await call(cluster, example, identity, number)
                    answered.append(identity)

                server.process.kill()
                server.process.wait()
                await asyncio.gather(*map(call_three_times, IDENTITIES))
        finally:
            server.end()

    assert 0 < len(here) < len(IDENTITIES)
    assert set(answered[: len(here)]) == here
