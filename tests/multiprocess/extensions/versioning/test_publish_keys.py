"""The keys of publishes, and of messages with a protobuf `Any`, through an upgrade and a rollback."""

import pytest

from dbgrains.testing.member_process import MemberProcess
from tests.multiprocess.extensions.versioning import events_member
from tests.multiprocess.extensions.versioning.events_member import Webhook, deliver, events
from tests.multiprocess.support.databases import DATABASES, server_url
from tests.released.packages import PREVIOUS, environment_of, unpack

pytestmark = [pytest.mark.multiprocess, pytest.mark.gate, pytest.mark.timeout(600)]


@pytest.mark.parametrize("database", DATABASES)
async def test_each_release_knows_the_keys_of_the_other(tmp_path, database):
    old = environment_of(unpack(PREVIOUS, tmp_path))

    def start(environment):
        return MemberProcess.start(events_member.__name__, database, url, environment=environment, ready_timeout_s=120)

    with server_url(database) as url:
        member = await start(old)
        try:
            async with events(database, url, client=True) as client:
                webhook, count = client.grain(Webhook, "only"), 0
                for successor in (None, old, None):
                    count += 2
                    assert await webhook.deliver(str(count - 1), "bac") == [count - 1] * 2
                    assert await deliver(client, str(count), "bac") == [count] * 2

                    previous, member = member, await start(successor)
                    async with previous:
                        assert await previous.terminate() == 0

                    for number in range(1, count + 1):
                        assert await webhook.deliver(str(number), "bac") == [number] * 2
                        assert await deliver(client, str(number), "bac") == [number] * 2

                assert await deliver(client, "4", "cab") == [4, 4]  # stored before the rollback, with both digests
        finally:
            async with member:
                pass
