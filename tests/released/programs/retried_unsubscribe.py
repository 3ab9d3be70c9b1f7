"""An application retries a failed `unsubscribe`, and then subscribes the function again."""

import asyncio

from tests.released.programs._failing_topics import run, show
from tests.released.programs._one_member import outcome_of


async def main(cluster, store):
    await cluster.subscribe("room", show)
    store.fail_for(8)
    print(await outcome_of(cluster.unsubscribe("room", show)))
    await asyncio.sleep(10)
    print(await cluster.unsubscribe("room", show))
    await cluster.subscribe("room", show)
    await cluster.publisher().publish("room", "again", wait_for="delivered")


run(main)
