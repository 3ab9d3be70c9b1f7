"""The health status that a transport serves."""

import asyncio

from dbgrains.remote.transport.health import NOT_SERVING, SERVICE_UNKNOWN, SERVING, Health


async def test_health_notifies_on_change():
    health = Health()
    waiting = asyncio.create_task(health.wait_for_change("", NOT_SERVING))
    await asyncio.sleep(0)

    health.set_serving(False)
    await asyncio.sleep(0)
    assert not waiting.done()
    health.set_serving(True, "other")
    health.set_serving(True)

    assert await waiting == SERVING
    assert health.status("unknown") == SERVICE_UNKNOWN
    assert health.status("other") == SERVING
