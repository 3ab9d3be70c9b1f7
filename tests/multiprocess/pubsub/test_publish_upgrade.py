"""`outbox.publish` during a rolling upgrade from the previous release."""

import pytest

from dbgrains.testing.member_process import MemberProcess
from dbgrains.testing.redis_server import EmbeddedRedis
from tests.multiprocess.pubsub.publish_member import shop
from tests.released.packages import PREVIOUS, environment_of, unpack
from tests.support.publishing_grain import Hall, published

pytestmark = pytest.mark.multiprocess


@pytest.mark.timeout(180)
async def test_stored_messages_are_published_once(tmp_path):
    environment = environment_of(unpack(PREVIOUS, tmp_path))
    async with EmbeddedRedis(skip_quarantine=True) as redis:
        old = await MemberProcess.start(
            "tests.multiprocess.pubsub.publish_member", redis.url, environment=environment, ready_timeout_s=90
        )
        async with old, shop(redis.url, kinds=[Hall]) as new:
            assert str(tmp_path) in old.announcement["package"]

            for number in range(60):
                await new.grain(Hall, str(number)).book([number])
            assert await old.terminate() == 0
            messages = new.messages("bookings", start="first")
            for _ in range(61):
                await anext(messages)

            assert sorted(await published(new)) == list(range(-1, 60))
