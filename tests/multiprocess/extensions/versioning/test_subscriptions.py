"""The guarantees of grains' subscriptions, through an upgrade from the previous release and a rollback."""

import pytest

from dbgrains.backends.redis.subscribers import RedisSubscriberStore, RedisTopics
from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import events_member
from tests.multiprocess.extensions.versioning.events_member import Listener, events
from tests.multiprocess.support.databases import server_url
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(600)]


async def stored_guarantees(url, topic):
    database = RedisTopics("events", RedisSubscriberStore(url, timeout_s=10))
    async with database.reading():
        guarantees = (await database.subscribers(topic)).guarantees
    return {key.removeprefix("grain:listener/"): guarantee for key, guarantee in guarantees.items()}


async def test_renewal_keeps_the_guarantee_on_each_release(tmp_path):
    old = environment_of(unpack(PREVIOUS, tmp_path))

    def start(environment):
        return MemberProcess.start(events_member.__name__, "redis", url, environment=environment, ready_timeout_s=120)

    with server_url("redis") as url:
        member = await start(old)
        try:
            async with events("redis", url, client=True) as client:
                weak, strong = client.grain(Listener, "weak"), client.grain(Listener, "strong")
                await client.subscribe("events", weak, guarantee="at_most_once")
                await client.subscribe("events", strong)
                await client.subscribe("clicks", strong, guarantee="at_most_once")
                await strong.follow("clicks")  # only a renewal may strengthen it, as this topic is not persistent

                for successor in (None, old):
                    previous, member = member, await start(successor)
                    async with previous:
                        assert await previous.terminate() == 0
                    await strong.follow("clicks")
                    for topic, grain in (("events", weak), ("events", strong), ("clicks", strong)):
                        await client.subscribe(topic, grain)

                    assert await stored_guarantees(url, "events") == {"weak": "at_most_once", "strong": "at_least_once"}
                    assert await stored_guarantees(url, "clicks") == {"strong": "at_least_once"}
        finally:
            async with member:
                pass
